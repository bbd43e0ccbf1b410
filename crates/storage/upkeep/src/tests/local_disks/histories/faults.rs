//! The faults that a history injects. They affect the running simulation, whereas a crash point affects only a clone of it.

use super::*;

impl History {
    /// Causes one fault, and later ends it.
    pub(super) async fn fault(&self) {
        let (net, site) = (&self.site.net, &self.site);
        let at = self.chance(0..3) as usize;
        let (one, other) = (
            COMPUTERS[at],
            COMPUTERS[(at + self.chance(1..3) as usize) % 3],
        );
        let lasts = ms(self.chance(0..[1500, 5000, 12_000][self.chance(0..3) as usize]));
        let counts = || self.counts.borrow_mut();
        // Kind 5 kills a disk. That happens only while the pool can survive the loss of any one computer (`is_safe`).
        let kind = match self.is_safe.get() && self.chance(0..3) == 0 {
            true => 5,
            false => self.chance(0..14),
        };
        let note = |what: String| site.note(format!("FAULT {kind}: {what} for {lasts:?}"));
        for server in site.servers() {
            let inner = server.pool.try_lock();
            let voters = inner.map(|mut it| it.store().members().len());
            counts().between_voters += u64::from(voters != Some(3));
        }
        self.audit.note_fault();
        match kind {
            0 | 1 => {
                counts().kills += 1;
                note(format!("{one} is killed"));
                net.kill(one);
            }
            2..=4 if net.run(one).is_some() => {
                counts().power_losses += 1;
                note(format!("{one} is off"));
                net.power_off(one);
                net.sleep(lasts).await;
                net.power_on(one);
            }
            5 if one != 'w' && self.is_safe.get() => {
                let own = self.disks.iter().filter(|it| computer_of(it) == one);
                let disk = net.disk(self.pick(&own.collect::<Vec<_>>()).unwrap());
                counts().dead_disks += 1;
                note(format!("disk {disk} is dead"));
                net.world.die(disk);
                net.sleep(lasts).await;
                net.world.revive(disk);
            }
            12 | 13 => {
                counts().freezes += 1;
                note(format!("{one} is frozen"));
                net.freeze(one);
                net.sleep(lasts).await;
                net.thaw(one);
            }
            6 | 7 => {
                counts().cuts += 1;
                note(format!("{one} is cut off"));
                let others = COMPUTERS.iter().filter(|it| **it != one);
                others.clone().for_each(|it| net.cut(one, *it));
                net.sleep(lasts).await;
                others.for_each(|it| net.mend(one, *it));
            }
            _ => {
                counts().cuts += 1;
                note(format!("{one} does not reach {other}"));
                match kind {
                    8 => net.cut_one_way(one, other),
                    _ => net.cut(one, other),
                }
                net.sleep(lasts).await;
                net.mend(one, other);
            }
        }
        self.audit.note_fault();
        site.note(format!("fault {kind} of {one} is over"));
    }

    /// Waits until up to `most` writes have landed, or up to 6 s. Most writes happen while the pool changes, so faults tend to
    /// hit those changes.
    pub(super) async fn moment(&self, most: u64) {
        let net = &self.site.net;
        let landings = net.world.landings(self.chance(1..most));
        or(landings, net.sleep(ms(self.chance(0..6000)))).await;
    }

    /// Several faults that overlap.
    pub(super) async fn storm(self: &Rc<Self>) {
        let mut faults = Vec::new();
        for _ in 0..self.chance(1..5) {
            self.moment(150).await;
            let this = self.clone();
            faults.push(spawn(async move { this.fault().await }));
        }
        for fault in faults {
            fault.await;
        }
    }
}
