//! Linux's initiator with its default settings, while each server dies or shuts down. No error reaches the program that writes.

use anyhow::{Context as _, Result};
use tools::guest_image::Image;

use super::faults::{Fault, How};
use super::lab::{Lab, LabRole};
use crate::context::Context;
use crate::shared_disks::writing_guest;
use crate::vm::writer::Pauses;

/// How often each fault happens.
const ROUNDS: u32 = 3;
const FAULTS: [(LabRole, How); 4] = [
    (LabRole::Active, How::PowerLoss),
    (LabRole::Active, How::Shutdown),
    (LabRole::Standby, How::PowerLoss),
    (LabRole::Standby, How::Shutdown),
];

/// Reports the guest's pauses.
///
/// # Errors
/// The guest had an I/O error, or read something else than it had written.
pub fn run(context: &Context) -> Result<String> {
    let image = Image::obtain()?;
    let mut lab = Lab::start(context, "linux")?;
    lab.set_up().with_context(|| lab.logs())?;
    let (mut guest, mut writer) = writing_guest(&image, &lab.network, &context.folder("guest")?)?;
    let mut pauses = Pauses::default();
    for round in 0..context.rounds.unwrap_or(ROUNDS) {
        for (role, how) in FAULTS {
            let fault = Fault::Down(role, how);
            let mut strike = || {
                let roles = lab.wait_until_well()?;
                pauses.add(
                    "a server returns".to_owned(),
                    writer.longest_pause(&mut guest)?,
                );
                let lost = roles.of(role);
                match how {
                    How::Shutdown => lab.shut_down(lost)?,
                    _ => lab.power_off(lost)?,
                }
                // The other server must have noticed the loss, or the pause would still be ahead.
                lab.wait_until_serving(lab.other_server(lost))?;
                lab.wait_until_missed(lab.other_server(lost), lost)?;
                let pause = writer.longest_pause(&mut guest)?;
                lab.power_on(lost).map(|()| pause)
            };
            let pause =
                strike().with_context(|| format!("round {round}: {fault}\n{}", lab.logs()))?;
            println!("round {round}: {fault}: {pause:.2} s");
            pauses.add(fault.to_string(), pause);
        }
    }
    lab.verify(lab.wait_until_well()?.active)?;
    Ok(format!(
        "{} writes acknowledged; {}",
        writer.written,
        pauses.report()
    ))
}
