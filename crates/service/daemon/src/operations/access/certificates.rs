//! The commands that list certificates, and that make the API refuse a certificate or accept it again.

use std::sync::Arc;

use api::events::{Event, Operator, ServiceEvent};
use api::failure::Failure;
use api::model::CertificateInfo;

use super::AccessOps;
use crate::operations::Operations;

api::handles! { Operations (self, operator, sink):
    CertificateList {} => Ok(self.certificates.list()),
    CertificateChange { certificate, refuse } => self.access.certificate_change(&certificate, refuse, operator),
    CertificateRevoke { domain, member } => {
        let _shared = self.locks.shared()?;
        self.domain_with(&domain, &member)?;
        self.domains.revoke_certificates(&domain, &[&member])?;
        let by = operator.clone();
        self.audit.log().record(Event::Service(ServiceEvent::CertificatesRevoked { domain, member, by }));
        Ok(self.certificates.list())
    },
}

impl AccessOps {
    /// Makes the API refuse a certificate from the next request on, or accept it again. `certificate` is a serial number, or a
    /// name that stands for all certificates with that name.
    pub(in crate::operations) fn certificate_change(
        &self,
        certificate: &str,
        refuse: bool,
        operator: &Operator,
    ) -> Result<Vec<CertificateInfo>, Failure> {
        let _shared = self.locks.shared()?;
        let (pool, certificates) = (Arc::clone(&self.pool), Arc::clone(&self.certificates));
        let owned = certificate.to_owned();
        let changed = self
            .threads
            .on_control(move || async move { certificates.change(&pool, owned, refuse).await })?
            .map_err(|error| {
                Failure::failed(format!(
                    "the list of refused certificates was not changed: {error}"
                ))
            })?;
        if changed {
            let (certificate, by) = (certificate.to_owned(), operator.clone());
            self.audit.log().record(Event::Service(match refuse {
                true => ServiceEvent::CertificateRefused { certificate, by },
                false => ServiceEvent::CertificateAccepted { certificate, by },
            }));
        } else if !refuse {
            return Err(Failure::not_found(format!("{certificate} is not refused"))
                .advise("'ringfence certificate list' shows the refused certificates"));
        }
        Ok(self.certificates.list())
    }

    /// Reloads the list of refused certificates from the pool. Also logs warnings about the daemon's own certificates and about
    /// tokens that expire.
    pub(crate) fn follow_certificates(&self) -> Result<(), Failure> {
        self.certificates.warn();
        for token in self.credentials.tokens.expiring(jiff::Timestamp::now()) {
            let key = format!("{} {}", token.name, token.was_refused);
            if crate::operations::lock(&self.token_warnings).is_due(&key, std::time::Instant::now())
            {
                self.audit
                    .log()
                    .record(Event::Service(ServiceEvent::TokenExpires {
                        token: token.name,
                        expires: token.expires,
                    }));
            }
        }
        let (pool, certificates) = (Arc::clone(&self.pool), Arc::clone(&self.certificates));
        self.threads
            .on_control(move || async move { certificates.follow(&pool).await })
    }
}
