//! Who sends a request, and whether they may. Every listener uses this one check.

use crate::events::Operator;
use crate::failure::{Code, Failure};
use crate::model::TokenRole;
use crate::protocol::Request;
use crate::protocol::command::{AccessRole, CertificateRole};

/// An authenticated client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// Its name in the event log.
    pub operator: Operator,
    /// What it may do.
    pub rights: Rights,
}

/// What a client has proven.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rights {
    /// It can open the control socket, and may do everything.
    Local,
    /// It is a local program without a token, and may read.
    Anonymous,
    /// It has sent a token over HTTP.
    Token {
        /// The token's name.
        name: String,
        /// The token's role.
        role: TokenRole,
    },
    /// It has shown a certificate at the agent port.
    Certificate {
        /// The common name.
        name: String,
        /// The certificate's role.
        role: CertificateRole,
        /// The only fence domain that it may ask about; `None` for all.
        domain: Option<String>,
    },
}

fn denied(message: impl Into<String>) -> Failure {
    Failure::refused(message).with_code(Code::NotPermitted)
}

impl Caller {
    /// Whether the caller may send this request.
    ///
    /// # Errors
    /// It may not. The failure says who may.
    pub fn may(&self, request: &Request) -> Result<(), Failure> {
        let request = request.without_key();
        match &self.rights {
            Rights::Local => Ok(()),
            Rights::Anonymous | Rights::Token { .. } => self.may_over_http(request.innermost()),
            Rights::Certificate { name, role, domain } => match request.for_certificates() {
                None => Err(denied(
                    "this request is not available over the network: use the command line on the server itself",
                )),
                Some((needed, _)) if needed != *role => Err(denied(format!(
                    "the certificate of {name} is for the role {role}, but this request requires {needed}"
                ))),
                Some((_, asked)) => match domain.as_deref().zip(asked) {
                    Some((only, asked)) if only != asked => Err(denied(format!(
                        "the certificate of {name} is for the domain {only}, not for {asked}"
                    ))),
                    _ => Ok(()),
                },
            },
        }
    }

    fn may_over_http(&self, request: &Request) -> Result<(), Failure> {
        if let Request::Warnings(about) = request {
            return self.may(&about.request);
        }
        match (request.definition().role, request.only_local()) {
            (AccessRole::Local(what), _) | (_, Some(what)) => {
                Err(denied(format!("{what} only on the server"))
                    .advise("run the command there, as root"))
            }
            (AccessRole::Certificate, None) => Err(denied(
                "quorum votes can be requested only over 'serve --api'",
            )),
            (_, None) if matches!(request, Request::PoolRestore(restore) if !restore.backup.tenants.is_empty()) => {
                self.may_change(AccessRole::Admin)
            }
            (role, None) => self.may_change(role),
        }
    }

    /// The tenant whose token the caller has.
    pub fn tenant(&self) -> Option<&str> {
        match &self.rights {
            Rights::Token { name, .. } => crate::names::tenant::of(name),
            _ => None,
        }
    }

    /// Refuses the roles `volumes`, `operate` and `admin` to a caller that lacks them. HTTP checks this before it parses the
    /// arguments.
    ///
    /// # Errors
    /// The failure says who may.
    pub fn may_change(&self, role: AccessRole) -> Result<(), Failure> {
        let (roles, needed): (&[TokenRole], _) = match role {
            AccessRole::Read | AccessRole::Local(_) | AccessRole::Certificate => return Ok(()),
            AccessRole::Volumes => (
                &[TokenRole::Operate, TokenRole::Volumes, TokenRole::Admin],
                "operate or volumes",
            ),
            AccessRole::Operate => (&[TokenRole::Operate, TokenRole::Admin], "operate"),
            AccessRole::Admin => (&[TokenRole::Admin], "admin"),
        };
        let advice = match &self.rights {
            Rights::Local => return Ok(()),
            Rights::Token { role, .. } if roles.contains(role) => return Ok(()),
            _ if self.tenant().is_some() => "ask your provider for one".to_owned(),
            _ => format!(
                "make one on the server with '{}'",
                advice::command!("token add NAME --role {}", roles[0])
            ),
        };
        Err(denied(format!(
            "this request requires a token with the role {needed}"
        ))
        .advise(advice))
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use serde_json::{Value, json};

    use super::*;
    use crate::commands;

    fn caller(rights: Rights) -> Caller {
        let operator = Operator::Local { uid: 0, pid: 1 };
        Caller { operator, rights }
    }

    fn token(role: TokenRole) -> Caller {
        caller(Rights::Token {
            name: "t".into(),
            role,
        })
    }

    fn role(request: Value) -> Option<TokenRole> {
        let request = serde_json::from_value(request).unwrap();
        let mut roles = [TokenRole::Read, TokenRole::Operate].into_iter();
        roles.find(|role| token(*role).may(&request).is_ok())
    }

    #[test]
    fn a_token_is_no_root_shell() {
        let operate = Some(TokenRole::Operate);
        let add = |more: Value| {
            let mut request = json!({"op": "device-add", "name": "d", "path": "/dev/sdb"});
            let fields = more.as_object().unwrap().clone();
            request.as_object_mut().unwrap().extend(fields);
            role(request)
        };
        assert_eq!(add(json!({})), operate);
        assert_eq!(add(json!({"direct": true})), operate);
        for more in [
            json!({"size_bytes": 4096}),
            json!({"force": true}),
            json!({"secret_file": "/etc/shadow"}),
        ] {
            assert_eq!(add(more.clone()), None, "{more}");
        }
        let fence = |methods: &[&str]| {
            role(
                json!({"op": "fence", "domain": "d", "member": "m", "methods": methods, "wait_ms": 1}),
            )
        };
        assert_eq!(fence(&["fabric"]), operate);
        assert_eq!(fence(&["fabric", "stonith:/tmp/mine"]), None);
        let member = |method: &str| {
            role(
                json!({"op": "member-add", "domain": "d", "member": "m", "initiators": [], "votes": 1, "methods": [method]}),
            )
        };
        assert_eq!(member("reservation"), operate);
        assert_eq!(member("stonith:qmp?socket=/run/x"), None);
        let domain = |method: &str| {
            let member = json!({"initiators": [], "votes": 1, "methods": [method]});
            role(
                json!({"op": "domain-create", "name": "d", "volumes": [], "members": {"m": member}}),
            )
        };
        assert_eq!(domain("fabric"), operate);
        assert_eq!(domain("stonith:/tmp/mine"), None);
        let restore = |method: &str| {
            let member = json!({"initiators": [], "votes": 1, "methods": [method]});
            let domain = json!({"name": "d", "volumes": [], "members": {"m": member}});
            let backup = json!({
                "format": "", "version": 1, "target_name": "", "devices": [], "volumes": [], "domains": [domain],
            });
            role(json!({"op": "pool-restore", "backup": backup}))
        };
        assert_eq!(restore("fabric"), operate);
        assert_eq!(restore("stonith:/tmp/mine"), None);
        let webhook = json!({"op": "alert-add", "name": "a", "to": {"webhook": "https://h/"}, "from": "warning"});
        assert_eq!(role(webhook), operate);
        assert_eq!(role(json!({"op": "pool-backup", "secrets": true})), None);
        for request in [
            json!({"op": "device-online", "name": "d", "secret_file": "/etc/shadow"}),
            json!({"op": "pool-import", "paths": [], "secret_file": "/etc/shadow"}),
            json!({"op": "alert-add", "name": "a", "to": {"command": "/bin/sh"}, "from": "warning"}),
            json!({"op": "alert-add", "name": "a", "to": {"webhook": "http://169.254.1.1/"}, "from": "warning"}),
            json!({"op": "token-add", "name": "a", "role": "operate"}),
            json!({"op": "token-list"}),
        ] {
            assert_eq!(role(request.clone()), None, "{request}");
        }
    }

    #[test]
    fn the_role_volumes_changes_only_volumes_and_snapshots() {
        let caller = token(TokenRole::Volumes);
        let changes = commands::ALL
            .iter()
            .filter(|command| matches!(command.role, AccessRole::Volumes | AccessRole::Operate));
        let allowed: Vec<String> = changes
            .filter(|command| caller.may_change(command.role).is_ok())
            .map(|command| command.op())
            .collect();
        let (of_snapshots, mut others): (Vec<_>, Vec<_>) = allowed.iter().partition(|op| {
            ["snapshot-", "transfer-", "schedule-"]
                .iter()
                .any(|kind| op.starts_with(kind))
        });
        others.sort();
        assert_eq!(of_snapshots.len(), 16);
        assert_eq!(
            others,
            [
                "grant",
                "grant-remove",
                "keyed",
                "volume-create",
                "volume-delete",
                "volume-grow",
                "volume-rename",
                "volume-set",
                "warnings"
            ]
        );
        let keyed = |request: Value| {
            serde_json::from_value(json!({"op": "keyed", "key": "k", "request": request})).unwrap()
        };
        assert_eq!(
            caller.may(&keyed(json!({"op": "volume-delete", "name": "v"}))),
            Ok(())
        );
        let hidden = json!({"op": "token-add", "name": "a", "role": "operate"});
        for request in [
            json!({"op": "device-fail", "name": "d"}),
            hidden.clone(),
            json!({"op": "keyed", "key": "k", "request": hidden}),
        ] {
            assert!(caller.may(&keyed(request)).is_err());
        }
    }

    #[test]
    fn every_path_is_looked_at() {
        for request in [
            json!({"op": "device-add", "name": "d", "path": "/dev/sdb"}),
            json!({"op": "device-online", "name": "d", "path": "/dev/sdb"}),
            json!({"op": "pool-import", "paths": ["/dev/sdb"]}),
        ] {
            let request: Request = serde_json::from_value(request).unwrap();
            assert_eq!(request.disks(), [PathBuf::from("/dev/sdb")]);
        }
    }

    #[test]
    fn a_reader_changes_nothing() {
        let list = commands::VolumeList::default().into();
        let delete = commands::VolumeDelete {
            name: "v".into(),
            force: false,
            snapshots: false,
            newest_snapshot: None,
        }
        .into();
        for reader in [token(TokenRole::Read), caller(Rights::Anonymous)] {
            assert_eq!(reader.may(&list), Ok(()));
            assert_eq!(reader.may(&delete).unwrap_err().code, Code::NotPermitted);
        }
        assert_eq!(token(TokenRole::Operate).may(&delete), Ok(()));
    }

    #[test]
    fn each_certificate_role_has_its_requests_and_no_others() {
        use CertificateRole::{Fence, Quorum};
        let fence = commands::Unfence {
            domain: "prod".into(),
            member: "a".into(),
            boot: None,
            only_if: None,
        }
        .into();
        let vote = commands::Quorum {
            name: "prod".into(),
            request: fencing::QuorumRequest::Read,
        }
        .into();
        let others = [
            commands::Status {}.into(),
            commands::VolumeList::default().into(),
            commands::DomainList {}.into(),
        ];
        for (role, domain, may_fence, may_vote) in [
            (Fence, None, true, false),
            (Fence, Some("prod"), true, false),
            (Fence, Some("test"), false, false),
            (Quorum, None, false, true),
            (Quorum, Some("prod"), false, true),
            (Quorum, Some("test"), false, false),
        ] {
            let (name, domain) = ("x".to_owned(), domain.map(str::to_owned));
            let client = caller(Rights::Certificate { name, role, domain });
            assert_eq!(client.may(&fence).is_ok(), may_fence, "{client:?}");
            assert_eq!(client.may(&vote).is_ok(), may_vote, "{client:?}");
            assert!(others.iter().all(|other| client.may(other).is_err()));
        }
        assert!(token(TokenRole::Operate).may(&vote).is_err());
    }
}
