//! Says whether one VM may connect to another, and why.

use std::net::Ipv4Addr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::vm::{Allow, Phase, Ports, Vm, VmName};
use crate::{NodeId, State};

/// Answer to the question whether one VM reaches a port of another.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Reachability {
    /// VM that connects.
    pub from: VmName,
    /// Its address; `null` outside the private network.
    pub from_address: Option<Ipv4Addr>,
    /// Its node.
    pub from_node: Option<NodeId>,
    /// VM that it connects to.
    pub to: VmName,
    /// Its address; `null` outside the private network.
    pub to_address: Option<Ipv4Addr>,
    /// Its node.
    pub to_node: Option<NodeId>,
    /// True if nothing in the cluster's state stops the connection. The guests may have firewalls of their own.
    pub is_allowed: bool,
    /// The deciding rule or fact.
    pub reason: String,
    /// Next step for a connection that is not allowed.
    pub advice: Option<String>,
}

impl State {
    /// Says whether a VM reaches ports of another. Without ports, the answer is about `ping`.
    pub fn reachability(&self, from: &Vm, to: &Vm, ports: Option<Ports>) -> Reachability {
        let (is_allowed, reason, advice) = match decide_reach(self, from, to, ports) {
            Ok(reason) => (true, reason, None),
            Err((reason, advice)) => (false, reason, Some(advice)),
        };
        Reachability {
            from: from.name.clone(),
            from_address: private_address(self, from),
            from_node: from.placement.map(|placement| placement.node),
            to: to.name.clone(),
            to_address: private_address(self, to),
            to_node: to.placement.map(|placement| placement.node),
            is_allowed,
            reason,
            advice,
        }
    }
}

fn private_address(state: &State, vm: &Vm) -> Option<Ipv4Addr> {
    if !state.definition(vm).card().is_private() {
        return None;
    }
    state.network.address(vm.id)
}

/// Returns true if a rule opens the wanted ports. A rule without ports opens all. If `wanted` is `None`, any rule
/// matches.
fn covers(rule: &Allow, wanted: Option<Ports>) -> bool {
    match (rule.ports, wanted) {
        (Some(open), Some(wanted)) => open.contain(&wanted),
        _ => true,
    }
}

fn is_reported_running(vm: &Vm) -> bool {
    vm.observed
        .as_ref()
        .is_some_and(|observed| observed.phase == Phase::Running)
}

/// Returns the reason why one VM may connect to another, or the reason why not with the advice.
fn decide_reach(
    state: &State,
    from: &Vm,
    to: &Vm,
    ports: Option<Ports>,
) -> Result<String, (String, String)> {
    if let Some(Vm { name, .. }) = [from, to]
        .into_iter()
        .find(|vm| !state.definition(vm).card().is_private())
    {
        let advice = format!("stop it, and run `blixard vm set {name} --net private`");
        return Err((format!("{name} is not in the private network"), advice));
    }

    let client = state.definition(from);
    let server = state.definition(to);
    let name = &to.name;
    let is_same_project = from.name.project() == name.project();
    let mut rules = server.card().allow.iter();
    let rule = rules.find(|rule| rule.admits(name.project(), &client) && covers(rule, ports));

    let reason = match rule {
        _ if from.id == to.id => format!("{name} connects to itself"),
        _ if is_same_project && !server.card().isolate => format!("{name} is not isolated"),
        Some(rule) => format!("{name} has the rule {rule}"),
        None if !is_same_project => {
            let ports = ports.map(|ports| format!(":{ports}")).unwrap_or_default();
            let rule = format!("{}.{}{ports}", from.name.base(), from.name.project());
            return Err((
                format!("{name} is in another project, and no rule allows it"),
                format!("`blixard vm set {name} --allow {rule}`"),
            ));
        }
        None => {
            let rules: Vec<String> = server.card().allow.iter().map(Allow::to_string).collect();
            let rules = if rules.is_empty() {
                "it has no rules".into()
            } else {
                format!("its rules: {}", rules.join(", "))
            };
            let ports = ports.map(|ports| format!(":{ports}")).unwrap_or_default();
            let advice = format!("`blixard vm set {name} --allow {}{ports}`", from.name);
            return Err((
                format!("{name} is isolated, and no rule allows it ({rules})"),
                advice,
            ));
        }
    };

    match [from, to].into_iter().find(|vm| !is_reported_running(vm)) {
        Some(Vm { name, .. }) => Err((
            format!("{reason}, but {name} does not run"),
            format!("see `blixard vm show {name}`"),
        )),
        None => Ok(reason),
    }
}
