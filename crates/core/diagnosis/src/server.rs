//! Whether the active server is itself at fault, and should let another one serve. Also whether its planned successor is.

use std::time::Duration;

use crate::packets::Quality;

/// A fault of the guests' network must last this long. A switch port that renegotiates is back sooner.
const HAND_OVER_AFTER: Duration = Duration::from_secs(4);
/// How long an offer stands. The last heartbeat may arrive 2 s late, and the standby needs 3 s to see that no other follows.
pub const OFFER_FOR: Duration = Duration::from_secs(7);
/// After an offer or a takeover there is no offer for this long. A bad network switch would otherwise move the pool back and
/// forth.
const OFFER_AGAIN_AFTER: Duration = Duration::from_secs(60);

/// Why the active server may be at fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Symptom {
    /// Its links to other computers are failing. Just before it makes a copy stale, any trouble of a link counts.
    BadLinks {
        /// The number of other computers.
        others: usize,
        /// With how many of them it has trouble.
        troubled: usize,
        /// It has another link to one of them that is well, and the connections will move there.
        has_spare_link: bool,
        /// How long ago it last offered the pool, or has taken it from a server that had not closed it.
        last_offer: Option<Duration>,
    },
    /// The interface at which guests reach it has had no carrier for this long.
    NoCarrier(Duration),
    /// No guest reaches it. A standby does not either, but reaches others in that network.
    Unreached {
        /// For how long.
        lasts: Duration,
        /// The pool has come here for the same reason, so moving it does not help.
        has_moved: bool,
    },
    /// It can serve no volume, and does not reach a server that a third computer reaches.
    ServesNothing,
}

/// What is known of the active server.
#[derive(Clone, Copy, Debug)]
pub struct Facts {
    /// Why it may be at fault.
    pub symptom: Symptom,
    /// Its lease is in force.
    pub has_lease: bool,
    /// Another server could serve in its place. Its disks, its network and its state directory work, as far as is known.
    pub has_successor: bool,
}

/// What the active server does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// It continues.
    Nothing,
    /// It writes no heartbeat and detaches nothing for [`OFFER_FOR`]. If nobody has taken over by then, it continues.
    Offer,
    /// It closes the pool, and becomes a standby.
    HandOver,
}

/// Decides whether the active server continues.
pub fn judge(server: &Facts) -> Remedy {
    // A server without its lease cannot leave in order. The others take over from it anyway.
    let is_due = |lasts| lasts >= HAND_OVER_AFTER && server.has_lease;
    match server.symptom {
        _ if !server.has_successor => Remedy::Nothing,
        Symptom::BadLinks {
            others,
            troubled,
            has_spare_link: false,
            last_offer,
        } if others >= 2
            && troubled == others
            && last_offer.is_none_or(|ago| ago >= OFFER_AGAIN_AFTER) =>
        {
            Remedy::Offer
        }
        Symptom::NoCarrier(lasts) if is_due(lasts) => Remedy::HandOver,
        Symptom::Unreached { lasts, has_moved } if is_due(lasts) && !has_moved => Remedy::HandOver,
        Symptom::ServesNothing => Remedy::HandOver,
        _ => Remedy::Nothing,
    }
}

/// What the links say about a planned switch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Switch {
    /// Nothing points at the successor's cable.
    Proceed,
    /// The successor's link has lost packets lately. A switch does not begin, but one that has begun continues.
    Delay,
    /// The successor's link keeps losing packets. The active server keeps the pool.
    Abandon,
}

/// Judges a planned switch by the link to the `successor`, and the links to the `others` of the pool.
pub fn judge_switch(successor: Quality, others: &[Quality]) -> Switch {
    // If all links lose packets, the active server's own cable may be at fault, and the switch is the remedy.
    if others.iter().all(|it| it.has_trouble || it.has_lost_lately) {
        Switch::Proceed
    } else if successor.is_failing || successor.is_lossy && successor.has_trouble {
        Switch::Abandon
    } else if successor.has_trouble || successor.is_lossy {
        Switch::Delay
    } else {
        Switch::Proceed
    }
}

#[cfg(test)]
mod tests {
    use super::Remedy::*;
    use super::Symptom::*;
    use super::*;

    #[test]
    fn a_server_blames_itself_only_if_another_can_do_better() {
        let s = Duration::from_secs;
        let bad_links = |others, troubled, last_offer| BadLinks {
            others,
            troubled,
            has_spare_link: false,
            last_offer,
        };
        let one_bad_link = BadLinks {
            others: 2,
            troubled: 2,
            has_spare_link: true,
            last_offer: None,
        };
        let unreached = |lasts, has_moved| Unreached { lasts, has_moved };
        #[rustfmt::skip]
        let table = [
            // what                                      symptom                        lease  successor  remedy
            ("the standby's cable is bad",               bad_links(2, 1, None),         true,  true,      Nothing),
            ("its own cable is bad",                     bad_links(2, 2, None),         true,  true,      Offer),
            ("the same, and the lease has lapsed",       bad_links(2, 2, None),         false, true,      Offer),
            ("the same, but the standby is stale",       bad_links(2, 2, None),         true,  false,     Nothing),
            ("the same, but its other link is well",     one_bad_link,                  true,  true,      Nothing),
            ("nobody took the last offer",               bad_links(2, 2, Some(s(59))),  true,  true,      Nothing),
            ("that was a minute ago",                    bad_links(2, 2, Some(s(60))),  true,  true,      Offer),
            ("two servers without a witness",            bad_links(1, 1, None),         true,  true,      Nothing),
            ("a switch port renegotiates",               NoCarrier(s(3)),               true,  true,      Nothing),
            ("the guests' cable is pulled",              NoCarrier(s(4)),               true,  true,      HandOver),
            ("the same, without a lease",                NoCarrier(s(4)),               false, true,      Nothing),
            ("the standby has no carrier either",        NoCarrier(s(90)),              true,  false,     Nothing),
            ("nobody reaches it for a moment",           unreached(s(3), false),        true,  true,      Nothing),
            ("nobody reaches it",                        unreached(s(4), false),        true,  true,      HandOver),
            ("nobody reached its predecessor either",    unreached(s(90), true),        true,  true,      Nothing),
            ("it has only stale copies",                 ServesNothing,                 true,  true,      HandOver),
        ];
        for (what, symptom, has_lease, has_successor, remedy) in table {
            let facts = Facts {
                symptom,
                has_lease,
                has_successor,
            };
            assert_eq!(judge(&facts), remedy, "{what}");
        }
    }

    #[test]
    fn the_pool_is_not_switched_to_a_server_with_a_bad_cable() {
        let link = |has_trouble, is_failing, is_lossy| Quality {
            has_trouble,
            is_failing,
            is_lossy,
            has_lost_lately: is_failing || is_lossy,
            ..Quality::default()
        };
        let (well, troubled) = (link(false, false, false), link(true, false, false));
        let (failing, lossy) = (link(true, true, false), link(true, false, true));
        let mended = link(false, false, true);
        #[rustfmt::skip]
        let table: [(_, _, &[_], _); _] = [
            // what                                     successor  others          switch
            ("all links are well",                      well,      &[well],        Switch::Proceed),
            ("the witness's cable is bad",              well,      &[failing],     Switch::Proceed),
            ("the successor has just lost packets",     troubled,  &[well],        Switch::Delay),
            ("it has lost them for seconds",            failing,   &[well],        Switch::Abandon),
            ("it loses them again and again",           lossy,     &[well],        Switch::Abandon),
            ("it has lost them, but not just now",      mended,    &[well],        Switch::Delay),
            ("the active server's cable is bad",        failing,   &[troubled],    Switch::Proceed),
            ("the same, with few samples",              failing,   &[mended],      Switch::Proceed),
            ("two cables are bad, but not its own",     failing,   &[lossy, well], Switch::Abandon),
            ("two servers without a witness",           failing,   &[],            Switch::Proceed),
        ];
        for (what, successor, others, switch) in table {
            assert_eq!(judge_switch(successor, others), switch, "{what}");
        }
    }
}
