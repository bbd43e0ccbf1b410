//! The table against the standards' words, the state machine and the documentation.

use std::fmt::Write as _;

use reservation::access::column;
use reservation::{
    InitiatorPort, Key, LuReservations, Nexus, Registrant, Reservation, ReservationType, State,
};
use scsi::cdb::COMMANDS;

use super::render::{render_markdown, render_role};
use super::table::TABLE;
use super::*;
use crate::reservations::ALLOW_COMMANDS;

fn permits(opcode: u8, selector: u16, column: Column) -> bool {
    let mut rows = TABLE.iter().filter(|row| row.opcode == opcode);
    let row = rows.find(|row| row.selector.is_none_or(|wanted| wanted == selector));
    row.unwrap().permits(column)
}

#[test]
fn rows_are_in_order_and_tell_commands_apart() {
    for pair in TABLE.windows(2) {
        let (before, after) = (&pair[0], &pair[1]);
        assert!(
            before.opcode < after.opcode
                || before.opcode == after.opcode
                    && before.selector.is_some()
                    && before.selector < after.selector,
            "{after}"
        );
    }
}

#[test]
fn each_command_has_its_row() {
    let plain = |name: &str| name.replace(' ', "");
    for command in COMMANDS {
        let row = row(command.id, &[]);
        let action = command.service_action.map(u16::from);
        assert_eq!(row.opcode, command.operation_code);
        assert!(action.is_none() || row.selector == action, "{row}");
        let name = plain(row.name);
        assert!(
            name.starts_with(&plain(command.name)) || row.opcode == 0x84,
            "{row}"
        );
    }
}

#[test]
fn fields_select_among_the_rows_of_a_command() {
    let selector = |id, byte| row(id, &[0, 0, 0, 0, byte, 0]).selector;
    let start_stop = |byte| selector(CommandId::StartStopUnit, byte);
    assert_eq!(start_stop(0x01), Some(1));
    assert_eq!(start_stop(0x03), Some(1), "LOEJ does not matter");
    assert_eq!(start_stop(0x11), Some(0), "POWER CONDITION");
    assert_eq!(start_stop(0x00), Some(0));
    let prevent = |byte| selector(CommandId::PreventAllowMediumRemoval, byte);
    assert_eq!((prevent(0), prevent(2)), (Some(0), Some(1)));
}

/// The columns in which a nexus can do everything with the medium.
fn open_columns() -> [Column; 5] {
    [
        Column::Open,
        Column::OpenRegistered,
        Column::Holder,
        Column::RegistrantsOnly,
        Column::Scsi2Holder,
    ]
}

/// The state machine does not know the rows, but must agree with them on which changes of column remove access.
#[test]
fn narrowing_follows_the_rows() {
    for from in Column::ALL {
        for to in Column::ALL {
            let loses = TABLE
                .iter()
                .any(|row| !row.manages_reservations && row.permits(from) && !row.permits(to));
            assert_eq!(from.narrows_to(to), loses, "{from:?} to {to:?}");
        }
    }
}

/// ALLOW COMMANDS (SPC-4 table 208, code 100b) says what the table does.
#[test]
fn allow_commands_matches_the_access_table() {
    assert_eq!(ALLOW_COMMANDS, 0b100);
    let (write_exclusive, exclusive_access) = (Column::WriteExclusive, Column::ExclusiveAccess);
    for (opcode, selector) in [
        (0x00, 0),
        (0x84, 0x00),
        (0x84, 0x01),
        (0x84, 0x03),
        (0x84, 0x04),
    ] {
        assert!(
            permits(opcode, selector, write_exclusive)
                && permits(opcode, selector, exclusive_access)
        );
    }
    let reads = [
        (0x1a, 0),
        (0x5a, 0),
        (0x8c, 0),
        (0x3c, 0),
        (0x1c, 0),
        (0xa3, 0x0c),
        (0xa3, 0x0d),
        (0x37, 0),
        (0xb7, 0),
    ];
    for (opcode, selector) in reads {
        assert!(
            permits(opcode, selector, write_exclusive)
                && !permits(opcode, selector, exclusive_access)
        );
    }
}

/// What writes the medium is never permitted where reservations keep writers out.
#[test]
fn writers_are_kept_out() {
    for row in TABLE.iter().filter(|row| row.writes_medium()) {
        for column in Column::ALL {
            assert_eq!(
                row.permits(column),
                open_columns().contains(&column),
                "{row} in {column:?}"
            );
        }
    }
}

/// A fenced nexus may send what a stranger may beside an Exclusive Access reservation, and manage nothing.
#[test]
fn a_fenced_nexus_is_a_stranger_that_cannot_register() {
    for row in &TABLE {
        let wanted = row.permits(Column::ExclusiveAccess)
            && (!row.manages_reservations() || row.opcode == 0x5e);
        assert_eq!(row.permits(Column::Fenced), wanted, "{row}");
    }
    assert!(permits(0x5e, 0, Column::Fenced) && permits(0x12, 0, Column::Fenced));
    assert!(!permits(0x5f, 0, Column::Fenced) && !permits(0x28, 0, Column::Fenced));
}

/// After information was lost, a nexus that has not registered again may only register, and send the commands that are always
/// allowed.
#[test]
fn an_unconfirmed_nexus_may_register_and_no_more() {
    for row in &TABLE {
        let registers = row.opcode == 0x5f && matches!(row.selector, Some(0x00 | 0x06));
        let wanted = row.permits(Column::InformationLost) || registers;
        assert_eq!(row.permits(Column::Unconfirmed), wanted, "{row}");
    }
    assert!(!permits(0x28, 0, Column::Unconfirmed) && !permits(0x5f, 4, Column::Unconfirmed));
}

fn nexus(name: &str) -> Nexus {
    Nexus {
        initiator: InitiatorPort {
            name: name.into(),
            isid: [0; 6],
            host: None,
        },
        target_port: 1,
    }
}

/// A logical unit with two registrants, `holder` and `registrant`, and a reservation of this type.
fn reserved(kind: ReservationType) -> LuReservations {
    let registrant = Registrant {
        key: Key(1),
        all_target_ports: false,
    };
    let holder = (!kind.is_all_registrants()).then(|| nexus("holder"));
    LuReservations::from(State {
        registrants: [
            (nexus("holder"), registrant),
            (nexus("registrant"), registrant),
        ]
        .into(),
        reservation: Some(Reservation { kind, holder }),
        ..State::default()
    })
}

/// For each type the marks of a holder, a registrant and a stranger; then a nexus under another's RESERVE, and any
/// nexus while reservations are lost and while they cannot be read.
#[test]
fn operation_code_by_type_by_role() {
    let mut columns = Vec::new();
    for kind in ReservationType::ALL {
        let lu = reserved(kind);
        columns.push(
            ["holder", "registrant", "stranger"]
                .map(|role| column(&lu, &nexus(role)))
                .to_vec(),
        );
    }
    columns.push(vec![Column::Scsi2Other]);
    columns.push(vec![Column::InformationLost]);
    columns.push(vec![Column::NotReady]);
    columns.push(vec![Column::Fenced]);
    columns.push(vec![Column::Unconfirmed]);

    let mut text = String::from(
        "h holder, r registrant, s stranger; A allowed, . refused; w writes the medium\n\
         S2 another nexus's RESERVE, Lo reservations lost, NR reservations cannot be read,\n\
         Fe the initiator is fenced, Un reservations lost and not registered since\n\n\
         WE  EA  WE- EA- WE- EA- S2 Lo NR Fe Un\n\
         \x20       RO  RO  AR  AR\n\
         hrs hrs hrs hrs hrs hrs\n",
    );
    for row in &TABLE {
        let marks: Vec<_> = columns
            .iter()
            .map(|columns| render_role(row, columns))
            .collect();
        let _ = writeln!(
            text,
            "{}  {}  {}  {}  {}  {}  {} {row}",
            marks[..6].join(" "),
            marks[6],
            marks[7],
            marks[8],
            marks[9],
            marks[10],
            if row.writes_medium() { "w" } else { "." }
        );
    }
    insta::with_settings!({ omit_expression => true, prepend_module_to_snapshot => false }, {
        insta::assert_snapshot!("operation_code_by_type_by_role", text);
    });
}

/// `docs/access-table.md` holds the table as it is. To bring it up to date run this test with `UPDATE_DOCS=1`.
#[test]
fn documentation_is_current() {
    let (start, end) = ("<!-- table -->\n", "<!-- end of table -->\n");
    tools::generated::assert_current("docs/access-table.md", |document| {
        let (head, rest) = document.split_once(start).unwrap();
        let (_, tail) = rest.split_once(end).unwrap();
        format!("{head}{start}{}{end}{tail}", render_markdown())
    });
}
