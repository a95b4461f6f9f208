//! Requests about domains and their CAs. [`ClientError`] describes the errors of all of them.

use blixard_core::DomainName;
use http::Method;

use super::documents::escaped;
use super::{Client, ClientError};
use crate::views::{AuthorityView, DomainView, PutAuthority, SetDomain};

fn authority_path(suffix: &str) -> String {
    format!("/v1/acme/{}", escaped(suffix))
}

impl Client {
    /// Lists the domains.
    pub async fn domains(&self) -> Result<Vec<DomainView>, ClientError> {
        self.get("/v1/domains").await
    }

    /// Uploads the certificate of a domain, or changes its health check.
    pub async fn set_domain(
        &self,
        name: &DomainName,
        request: &SetDomain,
    ) -> Result<DomainView, ClientError> {
        let path = format!("/v1/domains/{name}");
        self.call(Method::POST, &path, Some(request)).await
    }

    /// Has the cluster order a new certificate for a domain.
    pub async fn renew_domain(&self, name: &DomainName) -> Result<DomainView, ClientError> {
        let path = format!("/v1/domains/{name}/renew");
        self.call(Method::POST, &path, None::<&()>).await
    }

    /// Deletes the certificate and the health check of a domain that no VM has.
    pub async fn delete_domain(&self, name: &DomainName) -> Result<(), ClientError> {
        let path = format!("/v1/domains/{name}");
        self.call(Method::DELETE, &path, None::<&()>).await
    }

    /// Lists the CAs.
    pub async fn authorities(&self) -> Result<Vec<AuthorityView>, ClientError> {
        self.get("/v1/acme").await
    }

    /// Sets the CA for the names with a suffix, and creates an account there.
    pub async fn put_authority(
        &self,
        suffix: &str,
        request: &PutAuthority,
    ) -> Result<AuthorityView, ClientError> {
        self.call(Method::PUT, &authority_path(suffix), Some(request))
            .await
    }

    /// Deletes the CA for a suffix.
    pub async fn delete_authority(&self, suffix: &str) -> Result<(), ClientError> {
        self.call(Method::DELETE, &authority_path(suffix), None::<&()>)
            .await
    }
}
