use std::time::Duration;

use super::machine::State;
use super::{Action, Due, Input, ServerRole};

const FENCE: Option<Action> = Some(Action::FenceOthers);
const OPEN_ALONE: Option<Action> = Some(Action::Open { alone: true });
const OPEN: Option<Action> = Some(Action::Open { alone: false });
const CLOSE: Option<Action> = Some(Action::Close);
const RESTART: Option<Action> = Some(Action::RestartAtOnce);
const FENCED_OTHERS: Input = Input::OthersFenced { alone: false };

fn due(change: impl FnOnce(&mut Due)) -> Input {
    let mut due = Due::default();
    change(&mut due);
    Input::Due(due)
}

fn at(role: &mut ServerRole, ms: u64, input: Input) -> Option<Action> {
    role.handle(input, Duration::from_millis(ms))
}

fn after(inputs: &[Input]) -> ServerRole {
    let mut role = ServerRole::new();
    for input in inputs {
        at(&mut role, 0, *input);
    }
    role
}

fn letter(role: &ServerRole) -> char {
    match role.state {
        State::StandingBy => 'S',
        State::TakingOver { .. } => 'T',
        State::Active => 'A',
        State::HandingOver => 'H',
        State::Fenced => 'F',
    }
}

#[test]
fn each_input_in_each_state_does_what_the_table_says() {
    use Input::{DeviceLost, Fenced, Leave, NotDue, Opened, ServerSeen, Shared};
    let (plain, alone) = (due(|_| ()), due(|it| it.alone = true));
    let waits = due(|it| it.may_be_removed = true);
    // The starting states, in the order of the table's columns: standing by, waiting, fencing, opening, active alone, active with
    // a standby, handing over, fenced.
    let starts: [&[Input]; 8] = [
        &[],
        &[waits],
        &[plain],
        &[alone, Shared(true)],
        &[Opened],
        &[Opened, Shared(true)],
        &[Shared(true), Opened, Leave],
        &[Fenced, Shared(false)],
    ];
    let first_four = |action| [action, action, action, action, None, None, None, None];
    #[rustfmt::skip]
    let table = [
        (ServerSeen,    "STTTAAHF", [None; 8]),
        (NotDue,        "SSSSAAHF", [None; 8]),
        (waits,         "TTTTAAHF", [None; 8]),
        (plain,         "TTTTAAHF", first_four(FENCE)),
        (alone,         "TTTTAAHF", first_four(OPEN_ALONE)),
        (FENCED_OTHERS, "STTTAAHF", [None, None, OPEN, None, None, None, None, None]),
        (Opened,        "AAAAAAHF", [None; 8]),
        (Shared(true),  "STTTAAHF", [None; 8]),
        (Leave,         "STTTHHHF", [None, None, None, None, CLOSE, CLOSE, None, None]),
        (DeviceLost,    "STTFAFFF", [None, None, None, RESTART, None, RESTART, RESTART, RESTART]),
        (Fenced,        "FFFFFFFF", [RESTART; 8]),
    ];
    for (input, states, actions) in table {
        for ((start, state), action) in starts.iter().zip(states.chars()).zip(actions) {
            let mut role = after(start);
            let done = at(&mut role, 0, input);
            assert_eq!(
                (letter(&role), done),
                (state, action),
                "{start:?} {input:?}"
            );
        }
    }
}

#[test]
fn a_standby_lets_others_go_first_for_a_limited_time() {
    for (input, wait_ms) in [
        (due(|it| it.lacks_notice = true), 3000),
        (due(|it| it.has_better_standby = true), 5000),
        (due(|it| it.rivals = 2), 120_000),
    ] {
        let mut role = ServerRole::new();
        // The wait must count from 1000 ms. The earlier takeover at 0 ms does not count, and neither does the time from 600 ms in
        // which the server may have been removed.
        at(&mut role, 0, input);
        at(&mut role, 500, Input::NotDue);
        at(&mut role, 600, due(|it| it.may_be_removed = true));
        assert_eq!(at(&mut role, 1000, input), None);
        assert_eq!(at(&mut role, 999 + wait_ms, input), None);
        assert_eq!(at(&mut role, 999 + wait_ms, FENCED_OTHERS), None);
        assert_eq!(at(&mut role, 1000 + wait_ms, input), FENCE, "{input:?}");
    }
}

#[test]
fn a_crashed_server_continues_only_if_the_standby_that_knows_more_does_not_take_over() {
    let mut role = ServerRole::new();
    let input = due(|it| (it.alone, it.standby_knows_more) = (true, true));
    for (ms, action) in [(1000, None), (5999, None), (6000, OPEN_ALONE)] {
        assert_eq!(at(&mut role, ms, input), action, "{ms}");
    }
}

#[test]
fn a_server_that_may_be_removed_never_takes_over_even_alone() {
    let mut role = ServerRole::new();
    let input = due(|it| (it.alone, it.may_be_removed) = (true, true));
    for ms in [0, 86_400_000] {
        assert_eq!(at(&mut role, ms, input), None);
    }
}

#[test]
fn the_wait_for_a_late_device_outlasts_interruptions_but_not_an_active_server() {
    let late = due(|it| (it.alone, it.has_late_device) = (true, true));
    for (interruption, action) in [(Input::NotDue, OPEN_ALONE), (Input::ServerSeen, None)] {
        let mut role = after(&[late]);
        assert_eq!(at(&mut role, 2999, late), None);
        at(&mut role, 2999, interruption);
        assert_eq!(at(&mut role, 3000, late), action);
    }
}

#[test]
fn a_lost_device_ends_a_server_after_a_failed_takeover_but_not_after_the_last_standby_has_left() {
    let alone = due(|it| it.alone = true);
    let mut failed = after(&[alone, Input::Shared(true), Input::NotDue]);
    assert_eq!(at(&mut failed, 0, Input::DeviceLost), RESTART);
    let mut single = after(&[Input::Shared(true), Input::Opened, Input::Shared(false)]);
    assert_eq!(at(&mut single, 0, Input::DeviceLost), None);
}
