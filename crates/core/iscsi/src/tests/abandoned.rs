//! A session that its initiator has given up delivers no more commands, and other sessions keep their times.

use std::time::Duration;

use proptest::prelude::*;

use super::raw::{Raw, data_out, no_data, write};
use crate::pdu::{self, IMMEDIATE, opcode};
use crate::target::{CloseReason, Config, Event};

const LIBISCSI: [u8; 6] = [0x80, 0x12, 0x34, 0x56, 0, 0];
/// ringfence's own initiator. Its ISID has the type "random", but never changes.
const NETWORK_DISK: [u8; 6] = [0x80, 0x12, 0x34, 0x56, 0x78, 0x9a];
const OPEN_ISCSI: [u8; 6] = [0, 2, 0x3d, 0, 0, 1];

/// One session, with a clock and the numbering of its commands.
struct Session {
    raw: Raw,
    cmd_sn: u32,
}

impl Session {
    fn new(isid: [u8; 6]) -> Self {
        let config = Config {
            ping_interval: None,
            ..super::pair::target_config()
        };
        Self {
            raw: Raw::logged_in_as(config, isid, "ImmediateData=Yes"),
            cmd_sn: 1,
        }
    }

    fn wait(&mut self, millis: u64) {
        self.raw.now += Duration::from_millis(millis);
    }

    fn number(&mut self) -> u32 {
        self.cmd_sn += 1;
        self.cmd_sn - 1
    }

    /// As libiscsi sends it: with a CmdSN of its own. Returns the tags of the pings that the target has sent since.
    fn ping(&mut self) -> Vec<u32> {
        let number = self.number();
        let nop = pdu::NopOut::new()
            .set_flags(pdu::FINAL)
            .set_itt(number)
            .set_ttt(pdu::RESERVED_TAG)
            .set_cmd_sn(number);
        let _ = self.raw.send(nop.0, &[]);
        let sent = self.raw.all();
        let nops = sent.iter().filter(|it| it.opcode() == pdu::NopIn::OPCODE);
        let tags = nops.map(|it| pdu::NopIn(it.header).ttt());
        tags.filter(|ttt| *ttt != pdu::RESERVED_TAG).collect()
    }

    fn write(&mut self) {
        let number = self.number();
        let _ = self.raw.send(write(number, number, 512, true).0, &[7; 512]);
    }

    /// Challenges it, and returns the tag of the ping.
    fn challenge(&mut self) -> u32 {
        self.raw.target.challenge();
        pdu::NopIn(self.raw.one().header).ttt()
    }

    fn answer(&mut self, ttt: u32) {
        let nop = pdu::NopOut::new()
            .set_byte0(opcode::NOP_OUT | IMMEDIATE)
            .set_flags(pdu::FINAL)
            .set_itt(pdu::RESERVED_TAG)
            .set_ttt(ttt)
            .set_cmd_sn(self.cmd_sn);
        let _ = self.raw.send(nop.0, &[]);
    }

    fn events(&mut self) -> Vec<Event> {
        std::iter::from_fn(|| self.raw.target.poll_event()).collect()
    }

    fn commands(&mut self) -> usize {
        let events = self.events();
        let is_command = |event: &&Event| matches!(event, Event::Command(_));
        events.iter().filter(is_command).count()
    }
}

#[test]
fn only_an_isid_of_libiscsi_that_pings_like_qemu_ends_after_silence() {
    for (isid, interval_ms, silence_ms, is_delivered) in [
        (LIBISCSI, 5_000, 11_999, true),
        (LIBISCSI, 5_000, 12_000, false),
        (LIBISCSI, 5_000, 43_000, false),
        (LIBISCSI, 1_000, 43_000, true),
        (LIBISCSI, 10_000, 43_000, true),
        (OPEN_ISCSI, 5_000, 43_000, true),
        (NETWORK_DISK, 5_000, 43_000, true),
    ] {
        let mut session = Session::new(isid);
        for _ in 0..2 {
            session.wait(interval_ms);
            session.ping();
        }
        // No timer runs meanwhile, as in a daemon that was frozen.
        session.wait(silence_ms);
        session.write();
        let events = session.events();
        let case = format!("{isid:x?}, {interval_ms} ms, {silence_ms} ms: {events:?}");
        match is_delivered {
            true => assert!(matches!(events[..], [Event::Command(_)]), "{case}"),
            false => assert!(
                matches!(events[..], [Event::Closed(CloseReason::Abandoned)]),
                "{case}"
            ),
        }
    }
}

#[test]
fn the_timer_ends_a_silent_session_and_drops_what_was_not_delivered() {
    let mut session = Session::new(LIBISCSI);
    session.wait(5_000);
    session.ping();
    session.write();
    session.wait(12_000);
    assert_eq!(session.raw.target.next_timeout(), Some(session.raw.now));
    session.raw.target.handle_timeout(session.raw.now);
    assert!(matches!(
        session.events()[..],
        [Event::Closed(CloseReason::Abandoned)]
    ));
}

#[test]
fn a_challenge_that_the_initiator_has_dropped_is_repeated_when_either_side_pings() {
    let mut session = Session::new(OPEN_ISCSI);
    let dropped = session.challenge();
    session.write();
    assert_eq!(session.ping(), [dropped]);
    session.raw.target.ping(session.raw.now);
    assert_eq!(pdu::NopIn(session.raw.one().header).ttt(), dropped);
    assert_eq!(session.commands(), 0);
    session.answer(dropped);
    assert_eq!(session.commands(), 1);
    assert!(session.ping().is_empty());
}

#[test]
fn a_challenged_session_can_still_log_out() {
    let mut session = Session::new(LIBISCSI);
    session.challenge();
    let number = session.number();
    session.raw.send(no_data(number, number).0, &[]).unwrap();
    let logout = pdu::LogoutRequest::new()
        .set_flags(pdu::FINAL)
        .set_itt(99)
        .set_cmd_sn(session.number());
    session.raw.send(logout.0, &[]).unwrap();
    assert!(matches!(session.events()[..], [Event::Logout(_)]));
    session.raw.target.respond_logout();
    assert!(matches!(
        session.events()[..],
        [Event::Closed(CloseReason::LoggedOut)]
    ));
}

#[test]
fn the_ping_of_a_challenge_waits_for_solicited_data_and_goes_before_the_next_r2t() {
    let mut session = Session::new(LIBISCSI);
    let burst = session
        .raw
        .target
        .parameters()
        .unwrap()
        .max_burst_length_bytes;
    session
        .raw
        .send(write(1, 1, 2 * burst, true).0, &[])
        .unwrap();
    assert_eq!(session.commands(), 1);
    let target = &mut session.raw.target;
    target.accept_write(1, u64::from(2 * burst)).unwrap();
    let ttt = pdu::ReadyToTransfer(session.raw.one().header).ttt();
    session.raw.target.challenge();
    assert!(session.raw.target.is_challenged() && session.raw.all().is_empty());
    for (number, offset) in (0..).zip((0..burst).step_by(8192)) {
        let header = data_out(1, ttt, number, offset, offset + 8192 == burst);
        session.raw.send(header.0, &[1; 8192]).unwrap();
    }
    let sent: Vec<u8> = session.raw.all().iter().map(|pdu| pdu.opcode()).collect();
    assert_eq!(sent, [pdu::NopIn::OPCODE, pdu::ReadyToTransfer::OPCODE]);
}

#[derive(Clone, Debug)]
enum Step {
    Write,
    Ping,
    Challenge,
    /// The answer to the latest challenge (0), or a late answer to an earlier one.
    Answer(usize),
}

proptest! {
    /// The oracle: a write is delivered once the initiator has answered the latest challenge, and never before.
    #[test]
    fn writes_wait_for_the_answer_to_the_latest_challenge(
        steps in prop::collection::vec(
            prop_oneof![Just(Step::Write), Just(Step::Ping), Just(Step::Challenge), (0..3_usize).prop_map(Step::Answer)],
            1..40,
        ),
    ) {
        let mut session = Session::new(LIBISCSI);
        let (mut tags, mut is_proven, mut waiting) = (Vec::new(), true, 0);
        for step in steps {
            match step {
                Step::Write => {
                    session.write();
                    waiting += 1;
                }
                Step::Ping => drop(session.ping()),
                Step::Challenge => {
                    tags.push(session.challenge());
                    is_proven = false;
                }
                Step::Answer(age) => {
                    if let Some(tag) = tags.iter().rev().nth(age) {
                        session.answer(*tag);
                        is_proven |= age == 0;
                    }
                }
            }
            let expected = if is_proven { std::mem::take(&mut waiting) } else { 0 };
            prop_assert_eq!(session.commands(), expected);
        }
    }
}

#[test]
fn a_challenge_also_holds_back_a_command_that_has_come_with_the_logout() {
    let mut session = Session::new(OPEN_ISCSI);
    session.write();
    let logout = pdu::LogoutRequest::new()
        .set_flags(pdu::FINAL)
        .set_itt(9)
        .set_cmd_sn(session.number());
    let _ = session.raw.send(logout.0, &[]);
    assert!(matches!(
        session.raw.target.peek_event(),
        Some(Event::Command(_))
    ));
    session.raw.target.challenge();
    let events = session.events();
    assert!(matches!(events[..], [Event::Logout(_)]), "{events:?}");
}
