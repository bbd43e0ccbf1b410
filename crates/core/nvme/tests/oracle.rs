//! NVMe's reservation commands, from their bytes to the bytes of the report, against a model that shares no code with them.

use nvme::Command;
use nvme::reservations::{change, report};
use proptest::prelude::*;
use reservation::{
    Identity, InitiatorPort, LuReservations, Nexus, Notice, Reject, State, Topology, machine,
};

const HOSTS: usize = 3;
const CONFLICT: u8 = 0x83;
const INVALID: u8 = 0x02;

#[derive(Clone, Copy, Debug)]
struct Sent {
    host: usize,
    queue: u8,
    opcode: u8,
    action: u8,
    ignores_key: bool,
    kind: u8,
    persist: u8,
    keys: [u64; 2],
}

/// The key zero means "not registered", and the type zero "not reserved".
#[derive(Clone, Debug, Default)]
struct Model {
    keys: [u64; HOSTS],
    kind: u8,
    holder: usize,
    generation: u32,
    persists: bool,
    /// The log type that each host gets from the last command.
    told: [u8; HOSTS],
}

impl Model {
    fn holds(&self, host: usize) -> bool {
        self.kind != 0 && self.keys[host] != 0 && (self.kind >= 5 || self.holder == host)
    }

    fn tell_registrants(&mut self, but: usize, kind: u8) {
        (0..HOSTS)
            .filter(|host| *host != but && self.keys[*host] != 0)
            .for_each(|host| self.told[host] = kind);
    }

    fn step(&mut self, sent: Sent) -> Result<(), u8> {
        let Sent {
            host,
            keys: [current, other],
            kind,
            ..
        } = sent;
        let is_proven = self.keys[host] != 0 && self.keys[host] == current;
        let valid = || (1..=6).contains(&kind).then_some(kind).ok_or(INVALID);
        match (sent.opcode, sent.action) {
            (0x0d, _) => return self.register(sent, is_proven),
            (_, 3) | (0x15, 2) => return Err(INVALID),
            _ if sent.ignores_key => return Err(INVALID),
            _ if !is_proven => return Err(CONFLICT),
            (0x11, 0) if self.kind != 0 && !self.holds(host) => return Err(CONFLICT),
            (0x11, 0) if self.kind == 0 => (self.kind, self.holder) = (valid()?, host),
            (0x11, 0) if valid()? != self.kind => return Err(CONFLICT),
            (0x11, 0) => {}
            (0x11, _) => self.preempt(host, other, valid())?,
            (_, 0) if !self.holds(host) => {}
            (_, 0) if kind != self.kind => return Err(INVALID),
            (_, 0) => {
                if std::mem::take(&mut self.kind) >= 3 {
                    self.tell_registrants(host, 2);
                }
            }
            _ => {
                self.tell_registrants(host, 3);
                (self.keys, self.kind, self.generation) = ([0; HOSTS], 0, self.generation + 1);
            }
        }
        Ok(())
    }

    fn register(&mut self, sent: Sent, is_proven: bool) -> Result<(), u8> {
        let (host, new) = (sent.host, sent.keys[1]);
        match sent.action {
            _ if sent.action == 3 || sent.persist == 1 || (sent.action, new) == (0, 0) => {
                return Err(INVALID);
            }
            0 if ![0, new].contains(&self.keys[host]) => return Err(CONFLICT),
            1 | 2 if !is_proven && !sent.ignores_key => return Err(CONFLICT),
            action => self.keys[host] = if action == 1 { 0 } else { new },
        }
        if !(0..HOSTS).any(|host| self.holds(host))
            && matches!(std::mem::take(&mut self.kind), 3 | 4)
        {
            self.tell_registrants(host, 2);
        }
        self.persists = if sent.persist == 0 {
            self.persists
        } else {
            sent.persist == 3
        };
        self.generation += 1;
        Ok(())
    }

    fn preempt(&mut self, host: usize, victim: u64, kind: Result<u8, u8>) -> Result<(), u8> {
        if victim == 0 && self.kind < 5 {
            return Err(INVALID);
        }
        if victim != 0 && !self.keys.contains(&victim) {
            return Err(CONFLICT);
        }
        let takes_over =
            victim == 0 || ((1..5).contains(&self.kind) && self.keys[self.holder] == victim);
        let kind = if takes_over { kind? } else { self.kind };
        for loser in (0..HOSTS).filter(|loser| !(takes_over && *loser == host)) {
            if self.keys[loser] != 0 && (victim == 0 || self.keys[loser] == victim) {
                (self.keys[loser], self.told[loser]) = (0, u8::from(loser != host));
            }
        }
        if kind != self.kind {
            self.tell_registrants(host, 2);
        }
        self.kind = if self.keys == [0; HOSTS] { 0 } else { kind };
        self.holder = if takes_over { host } else { self.holder };
        self.generation += 1;
        Ok(())
    }

    fn report(&self) -> Vec<u8> {
        let registered: Vec<usize> = (0..HOSTS).filter(|host| self.keys[*host] != 0).collect();
        let mut bytes = self.generation.to_le_bytes().to_vec();
        bytes.extend([
            self.kind,
            registered.len() as u8,
            0,
            0,
            0,
            self.persists.into(),
        ]);
        for host in registered {
            bytes.resize(bytes.len().next_multiple_of(64), 0);
            bytes.extend([0xff, 0xff, self.holds(host).into(), 0, 0, 0, 0, 0]);
            bytes.extend(self.keys[host].to_le_bytes());
            bytes.extend(nexus(host, 0).initiator.host.unwrap_or_default());
        }
        bytes.resize(512, 0);
        bytes
    }
}

/// The first two hosts have the same name, and the last two the same identifier.
fn nexus(host: usize, queue: u8) -> Nexus {
    Nexus {
        initiator: InitiatorPort {
            name: ["nqn.x:a", "nqn.x:a", "nqn.x:b"][host].into(),
            isid: [queue; 6],
            host: Some([[1, 2, 2][host]; 16]),
        },
        target_port: 1 + u16::from(queue % 2),
    }
}

prop_compose! {
    fn sent()(
        host in 0..HOSTS, queue in 0_u8..4, opcode in prop::sample::select(&[0x0d_u8, 0x0d, 0x11, 0x11, 0x15][..]),
        action in prop::sample::select(&[0_u8, 0, 0, 1, 1, 2, 3][..]), ignores_key in prop::bool::weighted(0.1),
        kind in 0_u8..8, persist in prop::sample::select(&[0_u8, 0, 2, 2, 3, 3, 1][..]), keys in [0_u64..3, 0_u64..3],
        is_honest in prop::bool::weighted(0.8),
    ) -> (Sent, bool) {
        (Sent { host, queue, opcode, action, ignores_key, kind, persist, keys }, is_honest)
    }
}

proptest! {
    #[test]
    fn statuses_reports_and_notices_are_those_of_the_model(all in prop::collection::vec(sent(), 1..200), by_name: bool) {
        let identity = if by_name { Identity::Initiator } else { Identity::Session };
        let mut state = LuReservations::from(State { identity, ..State::default() });
        let mut model = Model::default();
        for (mut sent, is_honest) in all {
            if is_honest {
                sent.keys[0] = model.keys[sent.host];
            }
            let fields = [sent.action | u8::from(sent.ignores_key) << 3, sent.kind, 0, sent.persist << 6];
            let command = Command::new(sent.opcode, 1).with_dword(10, u32::from_le_bytes(fields));
            let topology = Topology { target_ports: &[1], registrant_capacity: HOSTS };
            let step = change(&command, sent.keys.map(u64::to_le_bytes).as_flattened()).map_err(|_| INVALID).and_then(|change| {
                let step = machine::step(&state, &topology, &nexus(sent.host, sent.queue), &change);
                step.map_err(|reject| if reject == Reject::ReservationConflict { CONFLICT } else { INVALID })
            });
            model.told = [0; HOSTS];
            prop_assert_eq!(step.as_ref().map(drop).map_err(|status| *status), model.step(sent), "{:?}", sent);
            let Ok(step) = step else { continue };
            let mut told = [0; HOSTS];
            for (registrant, notice) in &step.effects.notices {
                for host in (0..HOSTS).filter(|host| registrant.covers(&nexus(*host, 3))) {
                    told[host] = match notice {
                        Notice::RegistrationsPreempted => 1,
                        Notice::ReservationsReleased => 2,
                        Notice::ReservationsPreempted => 3,
                    };
                }
            }
            state = step.state;
            prop_assert_eq!((told, report(&state.persistent, 512)), (model.told, model.report()), "{:?}", sent);
        }
    }
}
