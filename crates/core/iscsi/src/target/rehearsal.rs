//! Whether an initiator could repeat its login under other settings. The login phase itself decides that: this module only plays
//! the initiator.

use super::config::Config;
use super::event::LoginRequest;
use super::login::Login;
use super::refusal::LoginError;
use super::security::find;
use crate::chap::Algorithm;
use crate::text;

/// What an initiator has offered and proved in the security stage.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Presented {
    pub(super) offers_chap: bool,
    /// It does not offer the method None.
    pub(super) insists: bool,
    /// The secret that it has proved.
    pub(super) secret: Option<Vec<u8>>,
    /// The name and the secret that it has accepted from the target.
    pub(super) target: Option<(String, Vec<u8>)>,
}

impl std::fmt::Debug for Presented {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Presented").finish_non_exhaustive()
    }
}

/// Why a login would fail, or might.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// The target would refuse it.
    #[error(transparent)]
    Refused(#[from] LoginError),
    /// It offers CHAP, but was not asked for its secret.
    #[error("it has logged in before CHAP was required, so its secret is untested")]
    Untested,
    /// The initiator would refuse the target.
    #[error("it expects the target to prove itself with the earlier mutual user and secret")]
    OtherTarget,
}

impl LoginRequest {
    /// Repeats this login to a normal session, as far as `config` decides it.
    ///
    /// # Errors
    /// It would not succeed.
    pub fn rehearse(&self, config: &Config) -> Result<(), Obstacle> {
        let (mut login, presented) = (Login::new(config, [0; 32]), &self.presented);
        let target = self.target_name.as_deref().unwrap_or_default();
        let names = vec![
            ("InitiatorName", &*self.initiator_name),
            ("TargetName", target),
        ];
        login.declarations(names, config, &mut Vec::new())?;
        let mut send = |pairs: &[(&str, &str)]| {
            let mut answers = Vec::new();
            login.negotiate(pairs, config, &mut answers)?;
            Ok::<_, LoginError>(answers)
        };

        let methods = match (presented.offers_chap, presented.insists) {
            (false, _) => "None",
            (true, false) => "CHAP,None",
            (true, true) => "CHAP",
        };
        let algorithm = Algorithm::Md5;
        let number = algorithm.number().to_string();
        let answers = send(&[("AuthMethod", methods), ("CHAP_A", &number)])?;
        let answers = text::parse(&answers).map_err(LoginError::from)?;
        let identifier = find(&answers, "CHAP_I").and_then(|it| it.parse().ok());
        let challenge = find(&answers, "CHAP_C").and_then(text::binary);
        let Some((identifier, challenge)) = identifier.zip(challenge) else {
            return match presented.target {
                None => Ok(()),
                Some(_) => Err(Obstacle::OtherTarget),
            };
        };

        let account = self.chap_name.as_ref().zip(presented.secret.as_ref());
        let (user, secret) = account.ok_or(Obstacle::Untested)?;
        let response = text::to_hex(&algorithm.response(identifier, secret, &challenge));
        let proof = [("CHAP_N", &**user), ("CHAP_R", &*response)];
        let Some((name, secret)) = &presented.target else {
            return Ok(send(&proof).map(drop)?);
        };
        let answers = send(&[proof, [("CHAP_I", "1"), ("CHAP_C", "0x02")]].concat())?;
        let answers = text::parse(&answers).map_err(LoginError::from)?;
        let expected = text::to_hex(&algorithm.response(1, secret, &[2]));
        match answers[..] == [("CHAP_N", &**name), ("CHAP_R", &*expected)] {
            true => Ok(()),
            false => Err(Obstacle::OtherTarget),
        }
    }
}
