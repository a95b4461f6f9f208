//! One row of the tables of requests.

use axum::handler::Handler;
use axum::middleware::from_fn;
use axum::routing::{MethodFilter, MethodRouter, on};
use blixard_core::ClientRole;
use http::Method;

use crate::api::messages::extract::{InputType, Inputs, reader};
use crate::api::messages::handler::BoxedHandler;
use crate::api::messages::openapi::DescribeResponse;
use crate::api::services::forward::{self, Forwarding, Subject};
use crate::api::state::Server;

/// Row of the table.
pub(crate) struct Route {
    pub(crate) rule: Rule,
    pub(crate) scope: Scope,
    pub(crate) handler: MethodRouter<Server>,
    /// Route that only parses the inputs of the request, to test the parsers without a running node.
    pub(crate) reader: MethodRouter,
    pub(crate) summary: &'static str,
    pub(crate) inputs: &'static [InputType],
    pub(crate) answer: DescribeResponse,
    /// `None` if the queried node calls the handler.
    pub(crate) forwarding: Option<Forwarding>,
}

/// Request between members.
pub(crate) struct MemberRoute {
    pub(crate) path: &'static str,
    /// Least role of the client for which the request is made; `None` if a node makes it for itself.
    pub(crate) least: Option<ClientRole>,
    pub(crate) scope: Scope,
    pub(crate) handler: MethodRouter<Server>,
    /// Route that only parses the inputs of the request, to test the parsers without a running node.
    pub(crate) reader: MethodRouter,
}

/// Part of the cluster in which a request needs its role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The whole cluster. Each route has this scope unless its row names another.
    Cluster,
    /// The project of the VM, volume or policy in its path.
    Named,
    /// Any project. The handler leaves out and refuses the objects of projects without the role.
    Listed,
    /// Any project. The project that the request has chosen does not matter.
    Open,
}

impl Scope {
    /// Describes the role that a request needs, for the OpenAPI document.
    pub(crate) fn describe(self, least: ClientRole) -> String {
        let scope = match self {
            Self::Cluster => "",
            Self::Named => " A role in the project of the name is enough.",
            Self::Listed => " A role in a project is enough for that project's objects.",
            Self::Open => " A role in any project is enough.",
        };
        format!("Requires the role {least} or a higher one.{scope}")
    }
}

/// Role that a request needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// Method of the request.
    pub method: Method,
    /// Path of the request, with the names of its parameters in braces.
    pub path: &'static str,
    /// Least role of a client that may make the request.
    pub least: ClientRole,
}

/// Creates a row of the table. The type of the handler defines the inputs of the request, and `answer` describes its
/// response.
pub(crate) fn route<T: Inputs + 'static>(
    least: ClientRole,
    method: Method,
    path: &'static str,
    handler: impl Handler<T, Server>,
    summary: &'static str,
    answer: DescribeResponse,
) -> Route {
    let rule = Rule {
        method,
        path,
        least,
    };
    Route::new(rule, BoxedHandler::new(handler), T::TYPES, summary, answer)
}

impl Route {
    fn new(
        rule: Rule,
        handler: BoxedHandler<Server>,
        inputs: &'static [InputType],
        summary: &'static str,
        answer: DescribeResponse,
    ) -> Self {
        let filter = MethodFilter::try_from(rule.method.clone())
            .expect("the methods of this table are those of HTTP");
        Self {
            rule,
            handler: on(filter, handler),
            scope: Scope::Cluster,
            reader: reader(filter, inputs),
            summary,
            inputs,
            answer,
            forwarding: None,
        }
    }

    /// Lets keys that have the role only in a project make the request.
    pub(crate) fn scoped(self, scope: Scope) -> Self {
        Self { scope, ..self }
    }

    /// Has the node that the request concerns call the handler. Members forward the request to each other at
    /// `member_path`. Nodes of all releases use these paths, so they must not change.
    pub(crate) fn about(self, subject: Subject, member_path: &'static str) -> Self {
        let forwarding = Some(Forwarding {
            subject,
            path: self.rule.path,
            member_path,
        });
        Self {
            reader: self.reader.route_layer(from_fn(forward::read)),
            forwarding,
            ..self
        }
    }
}
