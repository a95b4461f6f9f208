//! Faults of requests about domains and their CAs.

use blixard_api::{Fault, FaultKind};
use blixard_core::DomainName;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DomainFault {
    NotGranted(DomainName),
    KeyWithoutCertificate,
    BadCertificate {
        reason: String,
        next_step: &'static str,
    },
    TermsNotAgreed,
    NoAccount {
        reason: String,
    },
}

impl From<DomainFault> for Fault {
    fn from(fault: DomainFault) -> Self {
        match fault {
            DomainFault::NotGranted(name) => {
                let problem = format!("no project of this key has the domain {name}");
                Self::new(FaultKind::NotFound, problem)
                    .with_hint("an admin grants it with `blixard project set --domain`")
            }
            DomainFault::KeyWithoutCertificate => {
                Self::bad_request("a key needs its certificate").with_hint("give both")
            }
            DomainFault::BadCertificate { reason, next_step } => {
                Self::bad_request(reason).with_hint(next_step)
            }
            DomainFault::TermsNotAgreed => {
                Self::bad_request("a CA needs your agreement to its terms of service")
                    .with_hint("read them on the CA's site, and add --agree-terms")
            }
            DomainFault::NoAccount { reason } => {
                let problem = format!("the CA has created no account: {reason}");
                Self::new(FaultKind::Conflict, problem).with_hint(
                    "check the URL of its directory; a private CA needs its root in --ca-file",
                )
            }
        }
    }
}
