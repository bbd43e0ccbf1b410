//! Who may do what.
//!
//! A nexus is at any time in one [`Column`], found by [`column()`] from the state; a command has [`Rights`], which say in
//! which columns it is permitted. Which command has which is for the table of each transport to say; the rights themselves
//! are those of SPC-4 tables 65 and 66, of SPC-2 for a logical unit reserved with RESERVE, and of the two short lists of SPC-4
//! 5.13.5. Data direction plays no part.
//!
//! They decide everything but this: commands that manage reservations are also judged by [`crate::machine::step`], which
//! sees the whole state; their rights say only what follows from the column, so that a conflict can be answered before
//! anything is looked at that was sent with them.

use crate::command::{Action, Command};
use crate::reject::Reject;
use crate::state::{Lost, LuReservations, Nexus, ReservationType};

/// How a logical unit's reservations look from one nexus: the columns of the access table. Fits in four bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum Column {
    /// No reservation; the nexus is not registered.
    Open = 0,
    /// No reservation; the nexus is registered.
    OpenRegistered = 1,
    /// The nexus holds the persistent reservation, as every registrant does for types 7 and 8.
    Holder = 2,
    /// Registered; another nexus holds a registrants-only reservation (types 5 and 6).
    RegistrantsOnly = 3,
    /// Registered; another nexus holds Write Exclusive.
    WriteExclusiveRegistered = 4,
    /// Registered; another nexus holds Exclusive Access.
    ExclusiveAccessRegistered = 5,
    /// Not registered; another nexus holds Write Exclusive.
    WriteExclusive = 6,
    /// Not registered; another nexus holds Exclusive Access.
    ExclusiveAccess = 7,
    /// Not registered; Write Exclusive for registrants (types 5 and 7).
    WriteExclusiveRegistrants = 8,
    /// Not registered; Exclusive Access for registrants (types 6 and 8).
    ExclusiveAccessRegistrants = 9,
    /// The nexus holds the SCSI-2 reservation.
    Scsi2Holder = 10,
    /// Another nexus holds the SCSI-2 reservation.
    Scsi2Other = 11,
    /// Persistent reservation information was lost, and only REPLACE LOST RESERVATION ends that (SPC-4 5.13.5.3.2); the
    /// same for every nexus.
    InformationLost = 12,
    /// The logical unit cannot read its reservations at all (SPC-4 5.13.5.2). [`column()`] never gives this: whoever
    /// finds the private region unusable sets it. The answer to what it refuses is NOT READY.
    NotReady = 13,
    /// The initiator is fenced, whatever is reserved: what an Exclusive Access reservation of another nexus leaves to a
    /// stranger, without PERSISTENT RESERVE OUT.
    Fenced = 14,
    /// Persistent reservation information was lost, and the nexus has not registered since: as
    /// [`Column::InformationLost`], but that it may register ([`Lost::UntilRegistered`]).
    /// A nexus that has registered since is in the column that its registration gives it.
    Unconfirmed = 15,
}

impl Column {
    /// Every column, in the order of the numbers.
    pub const ALL: [Self; 16] = [
        Self::Open,
        Self::OpenRegistered,
        Self::Holder,
        Self::RegistrantsOnly,
        Self::WriteExclusiveRegistered,
        Self::ExclusiveAccessRegistered,
        Self::WriteExclusive,
        Self::ExclusiveAccess,
        Self::WriteExclusiveRegistrants,
        Self::ExclusiveAccessRegistrants,
        Self::Scsi2Holder,
        Self::Scsi2Other,
        Self::InformationLost,
        Self::NotReady,
        Self::Fenced,
        Self::Unconfirmed,
    ];

    /// The column with this number, 0 to 15: the way back out of a packed gate word.
    #[inline]
    pub const fn from_code(code: u8) -> Option<Self> {
        if (code as usize) < Self::ALL.len() {
            Some(Self::ALL[code as usize])
        } else {
            None
        }
    }

    /// The number of the column, 0 to 15.
    pub const fn code(self) -> u8 {
        self as u8
    }

    /// A nexus that goes from this column to `after` may afterwards not send some command, other than those that
    /// manage reservations, that it could send before: its admitted I/O has to be drained.
    pub const fn narrows_to(self, after: Self) -> bool {
        NARROWER[self as usize] >> after as u8 & 1 == 1
    }

    /// What to answer to a command that this column does not permit. `None` for [`Column::NotReady`]: NOT READY,
    /// with the additional sense code of whoever set it.
    pub const fn refusal(self) -> Option<Reject> {
        match self {
            Self::NotReady => None,
            Self::InformationLost | Self::Unconfirmed => Some(Reject::ReservationInformationLost),
            _ => Some(Reject::ReservationConflict),
        }
    }
}

/// The columns in which a command is permitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rights(u16);

impl Rights {
    /// No reservation is in the way.
    pub const ALWAYS: Self = Self::of_command(b"AAAAA");
    /// What Exclusive Access keeps out.
    pub const READ: Self = Self::of_command(b"ACAAC");
    /// What every reservation keeps out.
    pub const WRITE: Self = Self::of_command(b"CCACC");
    /// Asking about reservations (PERSISTENT RESERVE IN): a conflict while there is a SCSI-2 reservation, for its holder too
    /// (SPC-2 5.5.1).
    pub const REPORT: Self = Self(Self::ALWAYS.0 & !bit(Column::Scsi2Holder));
    /// [`Command::Move`].
    pub const MOVE: Self = Self::of_registrant(b"CC");
    /// RESERVE of SCSI-2: a conflict when the nexus is registered (SPC-2 5.5.1), with the exceptions of SPC-4 5.13.3. That it
    /// is one also when only others are registered is seen by the machine.
    pub const SCSI2_RESERVE: Self = Self(Self::WRITE.0 & !bit(Column::OpenRegistered));
    /// RELEASE of SCSI-2, as [`Rights::SCSI2_RESERVE`].
    pub const SCSI2_RELEASE: Self = Self::SCSI2_RESERVE.scsi2();

    /// What table 65 of SPC-4 says, as five letters, `A`llowed or `C`onflict, in the order of its columns: Write Exclusive and
    /// Exclusive Access held by another nexus; a registered nexus under a registrants-only or all-registrants reservation; a
    /// nexus that is not registered under Write Exclusive and under Exclusive Access for registrants. Such a command is never
    /// refused without a reservation or to the holder of one; and, unless something else is said of it, refused under another
    /// nexus's RESERVE, and while reservations are lost or cannot be read.
    const fn of_command(five: &[u8; 5]) -> Self {
        let mut permitted = bit(Column::Open)
            | bit(Column::OpenRegistered)
            | bit(Column::Holder)
            | bit(Column::Scsi2Holder);
        let columns = [
            bit(Column::WriteExclusiveRegistered) | bit(Column::WriteExclusive),
            bit(Column::ExclusiveAccessRegistered)
                | bit(Column::ExclusiveAccess)
                | bit(Column::Fenced),
            bit(Column::RegistrantsOnly),
            bit(Column::WriteExclusiveRegistrants),
            bit(Column::ExclusiveAccessRegistrants),
        ];
        let mut letter = 0;
        while letter < five.len() {
            if is_allowed(five[letter]) {
                permitted |= columns[letter];
            }
            letter += 1;
        }
        Self(permitted)
    }

    /// What table 66 of SPC-4 says of a PERSISTENT RESERVE OUT: from a registered and from an unregistered nexus while another
    /// nexus holds a reservation. Without a reservation an unregistered nexus may only register (SPC-4 5.13.7), and while any
    /// nexus has a SCSI-2 reservation every one conflicts (SPC-2 5.5.1). A fenced nexus may send none.
    const fn of_registrant(two: &[u8; 2]) -> Self {
        let mut permitted = bit(Column::OpenRegistered) | bit(Column::Holder);
        if is_allowed(two[0]) {
            permitted |= bit(Column::RegistrantsOnly)
                | bit(Column::WriteExclusiveRegistered)
                | bit(Column::ExclusiveAccessRegistered);
        }
        if is_allowed(two[1]) {
            permitted |= bit(Column::Open)
                | bit(Column::WriteExclusive)
                | bit(Column::ExclusiveAccess)
                | bit(Column::WriteExclusiveRegistrants)
                | bit(Column::ExclusiveAccessRegistrants);
        }
        Self(permitted)
    }

    /// Of a request.
    pub const fn of(action: Action) -> Self {
        match action {
            // How a nexus registers anew after a loss (docs/decisions/0005).
            Action::Register | Action::RegisterAndIgnoreExistingKey => {
                Self(Self::of_registrant(b"AA").0 | bit(Column::Unconfirmed))
            }
            Action::Reserve => Self::of_registrant(b"CC"),
            Action::Release | Action::Clear | Action::Preempt | Action::PreemptAndAbort => {
                Self::of_registrant(b"AC")
            }
            Action::ReplaceLostReservation => Self::of_registrant(b"AC").lost(),
        }
    }

    /// Also although another nexus holds a SCSI-2 reservation (SPC-2 table 9 and table B.2, first column).
    #[must_use]
    pub const fn scsi2(self) -> Self {
        Self(self.0 | bit(Column::Scsi2Other))
    }

    /// Also while reservations cannot be read, or are lost (the list of SPC-4 5.13.5.2).
    #[must_use]
    pub const fn unready(self) -> Self {
        Self(self.lost().0 | bit(Column::NotReady))
    }

    /// Also while reservations are lost.
    const fn lost(self) -> Self {
        Self(self.0 | bit(Column::InformationLost) | bit(Column::Unconfirmed))
    }

    /// Whether a nexus in `column` may send the command.
    #[inline]
    pub const fn permits(self, column: Column) -> bool {
        self.0 >> column as u8 & 1 == 1
    }
}

impl Command {
    /// What reservations say to the command, whatever is in it.
    pub const fn rights(&self) -> Rights {
        match self {
            Self::Request(request) => Rights::of(request.action),
            Self::Move(_) => Rights::MOVE,
            Self::RegisterHost(_) => Rights::of(Action::Register),
            Self::Persist(_) => Rights::of_registrant(b"AA"),
            Self::Reserve => Rights::SCSI2_RESERVE,
            Self::Release => Rights::SCSI2_RELEASE,
        }
    }
}

const fn bit(column: Column) -> u16 {
    1 << column as u8
}

const fn is_allowed(letter: u8) -> bool {
    assert!(letter == b'A' || letter == b'C');
    letter == b'A'
}

/// What commands that do not manage reservations can have.
const OF_COMMANDS: [Rights; 7] = [
    Rights::ALWAYS,
    Rights::ALWAYS.scsi2(),
    Rights::ALWAYS.scsi2().unready(),
    Rights::READ,
    Rights::READ.unready(),
    Rights::WRITE,
    Rights::WRITE.unready(),
];

/// For each column a mask of the columns that take some command away from it.
static NARROWER: [u16; Column::ALL.len()] = {
    let mut narrower = [0; Column::ALL.len()];
    let mut at = 0;
    while at < OF_COMMANDS.len() {
        let permitted = OF_COMMANDS[at].0;
        let mut from = 0;
        while from < narrower.len() {
            if permitted >> from & 1 == 1 {
                narrower[from] |= !permitted & (u16::MAX >> (16 - Column::ALL.len()));
            }
            from += 1;
        }
        at += 1;
    }
    narrower
};

/// The column that `nexus` is in.
pub fn column(reservations: &LuReservations, nexus: &Nexus) -> Column {
    let state = &reservations.persistent;
    let nexus = &*state.registrant_of(nexus);
    if reservations.is_fenced(&nexus.initiator.name) {
        Column::Fenced
    } else if state.is_registered(nexus) {
        column_of_registrant(reservations, nexus)
    } else if reservations.scsi2.as_ref() == Some(nexus) && state.lost.is_none() {
        Column::Scsi2Holder
    } else {
        column_of_others(reservations)
    }
}

/// The column of the registrant `nexus`.
pub(crate) fn column_of_registrant(reservations: &LuReservations, nexus: &Nexus) -> Column {
    let state = &reservations.persistent;
    if let Some(lost) = &state.lost
        && lost.applies_to_registrant(nexus)
    {
        return told(lost);
    }
    let Some(reservation) = &state.reservation else {
        return Column::OpenRegistered;
    };
    if reservation
        .holder
        .as_ref()
        .is_none_or(|holder| holder == nexus)
    {
        return Column::Holder;
    }
    match reservation.kind {
        ReservationType::WriteExclusive => Column::WriteExclusiveRegistered,
        ReservationType::ExclusiveAccess => Column::ExclusiveAccessRegistered,
        _ => Column::RegistrantsOnly,
    }
}

/// The column of a nexus that a loss applies to.
const fn told(lost: &Lost) -> Column {
    match lost {
        Lost::UntilReplaced => Column::InformationLost,
        Lost::UntilRegistered { .. } => Column::Unconfirmed,
    }
}

/// The column of every nexus that is not registered, does not hold the SCSI-2 reservation and is not fenced.
pub fn column_of_others(reservations: &LuReservations) -> Column {
    let state = &reservations.persistent;
    if let Some(lost) = &state.lost {
        return told(lost);
    }
    if reservations.scsi2.is_some() {
        return Column::Scsi2Other;
    }
    match state
        .reservation
        .as_ref()
        .map(|reservation| reservation.kind)
    {
        None => Column::Open,
        Some(ReservationType::WriteExclusive) => Column::WriteExclusive,
        Some(ReservationType::ExclusiveAccess) => Column::ExclusiveAccess,
        Some(kind) if kind.is_write_exclusive() => Column::WriteExclusiveRegistrants,
        Some(_) => Column::ExclusiveAccessRegistrants,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_survive_packing() {
        for column in Column::ALL {
            assert_eq!(Column::from_code(column.code()), Some(column));
        }
        assert_eq!(Column::from_code(16), None);
        assert!(Column::ALL.len() <= 16);
    }

    /// Going to a column in which a nexus can do everything takes nothing away; going from there to any other does.
    #[test]
    fn narrowing_takes_something_away() {
        let open = [
            Column::Open,
            Column::OpenRegistered,
            Column::Holder,
            Column::RegistrantsOnly,
            Column::Scsi2Holder,
        ];
        for from in Column::ALL {
            assert!(!from.narrows_to(from));
            assert!(open.iter().all(|&to| !from.narrows_to(to)));
            assert!(
                open.iter()
                    .all(|column| column.narrows_to(from) != open.contains(&from))
            );
        }
        assert!(Column::WriteExclusive.narrows_to(Column::ExclusiveAccess));
        assert!(!Column::ExclusiveAccess.narrows_to(Column::WriteExclusive));
        assert!(!Column::WriteExclusive.narrows_to(Column::WriteExclusiveRegistrants));
    }

    #[test]
    fn refusals() {
        assert_eq!(Column::NotReady.refusal(), None);
        for column in [Column::InformationLost, Column::Unconfirmed] {
            let refusal = column.refusal();
            assert_eq!(refusal, Some(Reject::ReservationInformationLost));
        }
        assert_eq!(
            Column::Scsi2Other.refusal(),
            Some(Reject::ReservationConflict)
        );
        assert_eq!(Column::Fenced.refusal(), Some(Reject::ReservationConflict));
    }
}
