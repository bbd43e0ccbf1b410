//! The login phase (RFC 7143 6.3, 11.12, 11.13): a pure state machine from Login Request to answer.

use super::config::{ChapConfig, Config};
use super::event::LoginRequest;
use super::refusal::{LoginError, RefusedLogin};
use super::response::LoginStatus;
use super::security::{Security, is_security_key};
use crate::negotiate::{Ability, NOT_UNDERSTOOD, Negotiation, REJECT};
use crate::parameters::{DEFAULT_DATA_SEGMENT_BYTES, SessionParameters, SessionType};
use crate::pdu;
use crate::text::{self, MAX_TEXT_BYTES};

/// Stages as CSG and NSG number them (RFC 7143 11.12.3).
mod stage {
    pub const SECURITY: u8 = 0;
    pub const OPERATIONAL: u8 = 1;
    pub const FULL_FEATURE: u8 = 3;
}

/// What to do with a Login Request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// Send a Login Response with these flags and this text.
    Respond { flags: u8, text: Vec<u8> },
    /// The last step: ask the application, then send [`Login::final_response`].
    AskApplication,
    /// The initiator wants to add a connection to a session: the application says with which status it is refused.
    AskSession,
}

/// The fields that may not change during a login (RFC 7143 11.12).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Leading {
    isid: [u8; 6],
    tsih: u16,
    cid: u16,
    itt: u32,
}

/// Who the initiator says it is, from the keys of the first request; names in their normal form.
#[derive(Debug)]
struct Identity {
    initiator_name: String,
    initiator_alias: Option<String>,
    target_name: Option<String>,
}

/// A login under way.
#[derive(Debug)]
pub(super) struct Login {
    leading: Option<Leading>,
    stage: u8,
    /// Text of an exchange that continues (C bit).
    gathered: Vec<u8>,
    identity: Option<Identity>,
    /// InitiatorName and TargetName as far as they were names, also of a login that is refused for them.
    claimed: (Option<String>, Option<String>),
    admission: Option<super::Admission>,
    security: Security,
    negotiation: Negotiation,
    declared: bool,
    /// Flags and text of the last response, kept while the application decides.
    last: (u8, Vec<u8>),
}

impl Login {
    pub fn new(config: &Config, challenge_seed: [u8; 32]) -> Self {
        Self {
            leading: None,
            stage: stage::SECURITY,
            gathered: Vec::new(),
            identity: None,
            claimed: (None, None),
            admission: None,
            security: Security::new(challenge_seed),
            negotiation: Negotiation::new(Ability {
                header_digest: vec![true, false],
                data_digest: vec![true, false],
                max_recv_data_segment_length_bytes: config.max_recv_data_segment_length_bytes,
                max_burst_length_bytes: config.max_burst_length_bytes,
                first_burst_length_bytes: config.first_burst_length_bytes,
                max_outstanding_r2t: config.max_outstanding_r2t,
                initial_r2t: config.initial_r2t,
                immediate_data: config.immediate_data,
            }),
            declared: false,
            last: (0, Vec::new()),
        }
    }

    /// What the log is to say of this login when it is refused.
    pub fn refused(&self, cause: LoginError) -> RefusedLogin {
        let (initiator_name, target_name) = self.claimed.clone();
        RefusedLogin {
            initiator_name,
            target_name,
            cause,
        }
    }

    /// What was agreed; complete when the login is.
    pub fn parameters(&self) -> &SessionParameters {
        &self.negotiation.parameters
    }

    /// The response that was put off until the application had decided: flags and text.
    pub fn final_response(&mut self) -> (u8, Vec<u8>) {
        std::mem::take(&mut self.last)
    }

    /// The question to the application; `None` before [`Answer::AskApplication`].
    pub fn application_request(&self) -> Option<LoginRequest> {
        let (leading, identity) = (self.leading.as_ref()?, self.identity.as_ref()?);
        Some(LoginRequest {
            initiator_name: identity.initiator_name.clone(),
            initiator_alias: identity.initiator_alias.clone(),
            isid: leading.isid,
            tsih: leading.tsih,
            cid: leading.cid,
            session_type: self.negotiation.parameters.session_type,
            target_name: identity.target_name.clone(),
            chap_name: self.security.chap_name().map(str::to_owned),
            mutual_chap: self.security.presented().target.is_some(),
            presented: self.security.presented().clone(),
        })
    }

    /// The accounts that this login must prove itself against, given the security keys that it sends now.
    fn chap<'a>(
        &self,
        (config, admission): (&'a Config, &'a Option<super::Admission>),
        pairs: &[(&str, &str)],
    ) -> Option<&'a ChapConfig> {
        let (chap, is_optional) = match admission {
            Some(admission) => (admission.chap.as_deref()?, admission.is_chap_optional),
            None => (config.chap.as_ref()?, config.is_chap_optional),
        };
        if !is_optional || self.security.uses_chap(pairs) {
            return Some(chap);
        }
        let mut bound = chap
            .initiators
            .values()
            .filter_map(|account| account.initiator_name.as_ref());
        let is_exempt = self.identity.as_ref().is_some_and(|identity| {
            !bound.any(|name| iscsi_name::same(name, &identity.initiator_name))
        });
        (!is_exempt).then_some(chap)
    }

    /// Takes a Login Request with its data segment.
    ///
    /// # Errors
    /// The login is refused with this status.
    pub fn request(
        &mut self,
        request: &pdu::LoginRequest,
        data: &[u8],
        config: &Config,
    ) -> Result<Answer, LoginError> {
        let transit = request.has_flag(pdu::LoginRequest::TRANSIT);
        let goes_on = request.has_flag(pdu::LoginRequest::CONTINUE);
        self.check_header(request, transit, goes_on)?;
        if self.gathered.len() + data.len() > MAX_TEXT_BYTES {
            return Err(LoginStatus::INITIATOR_ERROR.into());
        }
        self.gathered.extend_from_slice(data);
        let csg = self.stage << 2;
        if goes_on {
            // RFC 7143 6.2: an empty response asks for the rest.
            return Ok(Answer::Respond {
                flags: csg,
                text: Vec::new(),
            });
        }
        let gathered = std::mem::take(&mut self.gathered);
        let pairs = text::parse(&gathered)?;
        let mut answers = Vec::new();
        let pairs = self.declarations(pairs, config, &mut answers)?;
        if self.leading.is_some_and(|leading| leading.tsih != 0) {
            // A session has one connection, so this ends in a refusal: it comes before anybody proves who he is.
            return Ok(Answer::AskSession);
        }
        self.negotiate(&pairs, config, &mut answers)?;
        if answers.len() > DEFAULT_DATA_SEGMENT_BYTES as usize {
            return Err(LoginStatus::INITIATOR_ERROR.into());
        }
        let session_type = self.negotiation.parameters.session_type;
        if !transit
            || !self
                .security
                .is_satisfied(self.chap((config, &self.admission), &[]), session_type)
        {
            return Ok(Answer::Respond {
                flags: csg,
                text: answers,
            });
        }
        let next = request.next_stage();
        let flags = pdu::LoginRequest::TRANSIT | csg | next;
        if next == stage::FULL_FEATURE {
            self.last = (flags, answers);
            return Ok(Answer::AskApplication);
        }
        self.stage = next;
        Ok(Answer::Respond {
            flags,
            text: answers,
        })
    }

    /// Versions, stages, and what may not change (RFC 7143 11.12).
    fn check_header(
        &mut self,
        request: &pdu::LoginRequest,
        transit: bool,
        goes_on: bool,
    ) -> Result<(), LoginError> {
        if request.version_min() > 0 {
            return Err(LoginStatus::UNSUPPORTED_VERSION.into());
        }
        let (current, next) = (request.current_stage(), request.next_stage());
        let leading = Leading {
            isid: request.isid(),
            tsih: request.tsih(),
            cid: request.cid(),
            itt: request.itt(),
        };
        match self.leading {
            None => {
                self.leading = Some(leading);
                self.stage = current;
            }
            Some(first) if first != leading => return Err(LoginStatus::INITIATOR_ERROR.into()),
            Some(_) => {}
        }
        let stages_in_order = matches!(
            (current, transit, next),
            (stage::SECURITY | stage::OPERATIONAL, false, _)
                | (
                    stage::SECURITY,
                    true,
                    stage::OPERATIONAL | stage::FULL_FEATURE
                )
                | (stage::OPERATIONAL, true, stage::FULL_FEATURE)
        );
        if current != self.stage || !stages_in_order || (transit && goes_on) {
            return Err(LoginStatus::INITIATOR_ERROR.into());
        }
        Ok(())
    }

    /// Takes the keys that are declared once, at the beginning, out of the pairs (RFC 7143 13.3 to 13.6, 13.21).
    pub fn declarations<'a>(
        &mut self,
        pairs: Vec<(&'a str, &'a str)>,
        config: &Config,
        answers: &mut Vec<u8>,
    ) -> Result<Vec<(&'a str, &'a str)>, LoginError> {
        const LEADING_KEYS: [&str; 4] = [
            "InitiatorName",
            "InitiatorAlias",
            "TargetName",
            "SessionType",
        ];
        let (leading, rest): (Vec<_>, Vec<_>) = pairs
            .into_iter()
            .partition(|(key, _)| LEADING_KEYS.contains(key));
        if self.identity.is_some() {
            // InitiatorAlias may be declared at any time; the others are leading only.
            return match leading.iter().all(|(key, _)| *key == "InitiatorAlias") {
                true => Ok(rest),
                false => Err(LoginStatus::INITIATOR_ERROR.into()),
            };
        }
        let find = |name: &str| -> Result<Option<&str>, LoginError> {
            let mut values = leading.iter().filter(|(key, _)| *key == name);
            match (values.next(), values.next()) {
                (Some((_, value)), None) => Ok(Some(*value)),
                (None, _) => Ok(None),
                (Some(_), Some(_)) => Err(LoginStatus::INITIATOR_ERROR.into()),
            }
        };
        let initiator_name = find("InitiatorName")?.ok_or(LoginError::Missing("InitiatorName"))?;
        let initiator_name =
            iscsi_name::normal(initiator_name).map_err(LoginError::InitiatorName)?;
        self.claimed.0 = Some(initiator_name.clone());
        let session_type = match find("SessionType")? {
            None | Some("Normal") => SessionType::Normal,
            Some("Discovery") => SessionType::Discovery,
            Some(_) => return Err(LoginStatus::SESSION_TYPE_NOT_SUPPORTED.into()),
        };
        let target_name = match find("TargetName")? {
            None if session_type == SessionType::Normal => {
                return Err(LoginError::Missing("TargetName"));
            }
            None => None,
            Some(name) => Some(iscsi_name::normal(name).map_err(LoginError::TargetName)?),
        };
        self.claimed.1 = target_name.clone();
        let asked = target_name
            .as_deref()
            .filter(|_| session_type == SessionType::Normal);
        self.admission = config
            .tenants
            .as_ref()
            .and_then(|tenants| tenants.admission(asked));
        if let Some(name) = &target_name
            && self.admission.is_none()
            && !config
                .target_names
                .iter()
                .any(|known| iscsi_name::same(known, name))
        {
            return Err(LoginError::TargetNotFound);
        }
        self.identity = Some(Identity {
            initiator_name,
            initiator_alias: find("InitiatorAlias")?
                .filter(|alias| alias.len() <= 255)
                .map(str::to_owned),
            target_name,
        });
        self.negotiation.parameters.session_type = session_type;
        // RFC 7143 13.9: in the first response of a normal session. TargetAlias: 13.6.
        if session_type == SessionType::Normal {
            let tag = config.target_portal_group_tag.to_string();
            text::put(answers, "TargetPortalGroupTag", &tag);
        }
        if let Some(alias) = &config.target_alias {
            text::put(answers, "TargetAlias", alias);
        }
        Ok(rest)
    }

    /// The keys of the current stage.
    pub fn negotiate(
        &mut self,
        pairs: &[(&str, &str)],
        config: &Config,
        answers: &mut Vec<u8>,
    ) -> Result<(), LoginError> {
        let session_type = self.negotiation.parameters.session_type;
        let (security, operational): (Vec<_>, Vec<_>) =
            pairs.iter().partition(|(key, _)| is_security_key(key));
        if self.stage == stage::SECURITY {
            let name = self
                .identity
                .as_ref()
                .map_or("", |identity| &identity.initiator_name);
            let chap = self.chap((config, &self.admission), &security);
            self.security
                .exchange(&security, chap, session_type, name, answers)?;
            // RFC 7143 6.3.2: operational keys have their own stage; MaxRecvDataSegmentLength has none.
            let (length, others): (Vec<_>, Vec<_>) = operational
                .iter()
                .partition(|(key, _)| *key == "MaxRecvDataSegmentLength");
            self.operational(&length, answers)?;
            for (key, _) in others {
                let answer = if Negotiation::knows(key) {
                    REJECT
                } else {
                    NOT_UNDERSTOOD
                };
                text::put(answers, key, answer);
            }
            return Ok(());
        }
        // Skipping the security stage is allowed to those who would need no authentication there.
        if !self
            .security
            .is_satisfied(self.chap((config, &self.admission), &[]), session_type)
        {
            return Err(LoginError::ChapMissing);
        }
        for (key, _) in security {
            text::put(answers, key, REJECT);
        }
        self.operational(&operational, answers)?;
        if !self.declared {
            self.declared = true;
            self.negotiation.declare(answers);
        }
        Ok(())
    }

    fn operational(
        &mut self,
        pairs: &[(&str, &str)],
        answers: &mut Vec<u8>,
    ) -> Result<(), LoginError> {
        Ok(self.negotiation.exchange(pairs, answers)?)
    }
}
