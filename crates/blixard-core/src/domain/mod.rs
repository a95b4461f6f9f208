//! Domains under which public hosts serve VMs with HTTPS, and their certificates.
//!
//! A VM names its domains in its network card. This topic keeps what the VMs of one name share.
//!
//! ```text
//! record.rs      the certificate and the health check of a name, and the commands of users
//! change.rs      applies these commands
//! check.rs       checks the domains of VMs and the grants of projects against all others
//! served.rs      turns the state into the domains that one node's proxy serves
//! authority.rs   the CAs that issue certificates by ACME, and the cluster's accounts there
//! issuance.rs    decides when the leader orders a certificate, and records its steps
//! refusal.rs     the refusals of this topic
//! ```
//!
//! Uses `notification`, `vm`.

mod authority;
mod change;
mod check;
mod issuance;
mod record;
mod refusal;
mod served;

pub use authority::{
    AcmeAccount, Authority, AuthorityChange, AuthoritySettings, DEFAULT_SUFFIX, LETS_ENCRYPT,
};
pub use issuance::{DomainTask, Issuance, IssuanceFailure, IssuanceStep, OpenOrder, Renewal};
pub use record::{DomainCertificate, DomainChange, DomainSettings, PrivateKey};
pub use served::ServedDomain;

pub(crate) use authority::{change_authority, distrust_keys};
pub(crate) use change::change_domain;
pub(crate) use check::{check_grants, check_routes};
pub(crate) use refusal::DomainRefusal;
