//! The registrations and the reservation of a volume, as they travel between sites.

use std::collections::BTreeSet;

use reservation::{
    Identity, InitiatorPort, Key, Lost, Nexus, Registrant, Reservation, ReservationType, State,
};
use serde::{Deserialize, Serialize};

use crate::error::{ReplicaError, Result};

/// A [`State`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keys {
    generation: u32,
    aptpl: bool,
    by_initiator: bool,
    registrations: Vec<Registration>,
    /// The code of the reservation's type.
    reservation: Option<u8>,
    lost: Option<LostUntil>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum LostUntil {
    Registered,
    Replaced,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Registration {
    initiator: String,
    isid: [u8; 6],
    host: Option<[u8; 16]>,
    target_port: u16,
    key: u64,
    all_target_ports: bool,
    is_only_holder: bool,
    is_recovered: bool,
}

impl From<&State> for Keys {
    fn from(state: &State) -> Self {
        let holder = state.reservation.as_ref().and_then(|it| it.holder.as_ref());
        let registration = |(nexus, registrant): (&Nexus, &Registrant)| Registration {
            initiator: nexus.initiator.name.to_string(),
            isid: nexus.initiator.isid,
            host: nexus.initiator.host,
            target_port: nexus.target_port,
            key: registrant.key.0,
            all_target_ports: registrant.all_target_ports,
            is_only_holder: holder == Some(nexus),
            is_recovered: state.is_recovered(nexus),
        };
        Keys {
            generation: state.generation,
            aptpl: state.aptpl,
            by_initiator: state.identity == Identity::Initiator,
            registrations: state.registrants.iter().map(registration).collect(),
            reservation: state.reservation.as_ref().map(|it| it.kind.code()),
            lost: state.lost.as_ref().map(|lost| match lost {
                Lost::UntilRegistered { .. } => LostUntil::Registered,
                Lost::UntilReplaced => LostUntil::Replaced,
            }),
        }
    }
}

impl Keys {
    /// The state, if it is a possible one.
    pub(crate) fn state(&self) -> Result<State> {
        let identity = if self.by_initiator {
            Identity::Initiator
        } else {
            Identity::Session
        };
        let mut state = State {
            generation: self.generation,
            aptpl: self.aptpl,
            identity,
            ..State::default()
        };
        let (mut holder, mut recovered) = (None, BTreeSet::new());
        for it in &self.registrations {
            crate::manifest::check_text("an initiator", &it.initiator, 1..=223)?;
            let initiator = InitiatorPort {
                name: it.initiator.as_str().into(),
                isid: it.isid,
                host: it.host,
            };
            let nexus = Nexus {
                initiator,
                target_port: it.target_port,
            };
            holder = holder.or(it.is_only_holder.then(|| nexus.clone()));
            recovered.extend(it.is_recovered.then(|| nexus.clone()));
            state.registrants.insert(
                nexus,
                Registrant {
                    key: Key(it.key),
                    all_target_ports: it.all_target_ports,
                },
            );
        }
        if let Some(code) = self.reservation {
            let kind = ReservationType::from_code(code)
                .ok_or_else(|| ReplicaError::invalid("an unknown type of reservation"))?;
            state.reservation = Some(Reservation { kind, holder });
        }
        state.lost = self.lost.map(|until| match until {
            LostUntil::Registered => Lost::UntilRegistered { recovered },
            LostUntil::Replaced => Lost::UntilReplaced,
        });
        state
            .check()
            .map_err(|error| ReplicaError::invalid(format!("keys in which {error}")))?;
        Ok(state)
    }
}

/// The keys after a forced promotion. Later changes are unknown, so each registrant has to register again before it has access.
/// A volume without registrations stays as it is, because its guests may never register.
pub(crate) fn recovered(mut state: State) -> State {
    if !state.registrants.is_empty() && state.lost != Some(Lost::UntilReplaced) {
        let recovered = state.registrants.keys().cloned().collect();
        state.lost = Some(Lost::UntilRegistered { recovered });
    }
    state
}

/// The keys after CLEAR.
pub(crate) fn cleared(state: State) -> State {
    State {
        generation: state.generation.wrapping_add(1),
        identity: state.identity,
        ..State::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nexus(name: &str, host: Option<[u8; 16]>) -> Nexus {
        let nexus = Nexus {
            initiator: InitiatorPort {
                name: name.into(),
                isid: [7; 6],
                host,
            },
            target_port: 2,
        };
        if host.is_some() { nexus.whole() } else { nexus }
    }

    #[test]
    fn every_part_of_a_state_arrives() {
        let (guest, host) = (nexus("iqn.a", None), nexus("nqn.b", Some([3; 16])));
        let registrant = |key| Registrant {
            key: Key(key),
            all_target_ports: key == 1,
        };
        for kind in ReservationType::ALL {
            let state = State {
                generation: 41,
                aptpl: true,
                registrants: [
                    (guest.clone(), registrant(1)),
                    (host.clone(), registrant(u64::MAX)),
                ]
                .into(),
                reservation: Some(Reservation {
                    kind,
                    holder: (!kind.is_all_registrants()).then(|| host.clone()),
                }),
                ..State::default()
            };
            let partly = Lost::UntilRegistered {
                recovered: [guest.clone()].into(),
            };
            for lost in [None, Some(partly), Some(Lost::UntilReplaced)] {
                let state = State {
                    lost,
                    ..state.clone()
                };
                assert_eq!(Keys::from(&state).state().unwrap(), state);
                let forced = recovered(state);
                assert!(
                    forced.check().is_ok()
                        && forced.is_recovered(&guest)
                        && forced.is_recovered(&host)
                );
            }
        }
    }

    #[test]
    fn a_volume_without_registrations_is_not_closed_and_impossible_keys_are_refused() {
        assert_eq!(recovered(State::default()), State::default());
        for code in [1, 2, 7] {
            assert!(
                Keys {
                    reservation: Some(code),
                    ..Keys::default()
                }
                .state()
                .is_err()
            );
        }
    }
}
