//! What the daemon tells guests about the space of a volume.

use anyhow::{Result, ensure};
use bytes::Bytes;
use initiator::Session;
use scsi::Lun;
use scsi::cdb::{Cdb, LogSense, PageControl};
use scsi::log::{LogPage, page_code};
use scsi::sense::AdditionalSense;
use scsi::vpd::LogicalBlockProvisioning;
use tools::process::wait_for;

use super::with_pool;
use crate::context::Context;
use crate::storage::client::Address;
use crate::storage::lab::LIMIT;

/// The parameters of the log page: each code with its count of MiB.
fn resources(session: &mut Session, lun: Lun) -> Result<Vec<(u16, u32)>> {
    let command = Cdb::LogSense(LogSense {
        save_parameters: false,
        page_control: PageControl::Current,
        page_code: page_code::LOGICAL_BLOCK_PROVISIONING,
        subpage_code: 0,
        parameter_pointer: 0,
        allocation_length: 512,
    });
    let page = LogPage::parse(&session.run(lun, command, Bytes::new(), 512)?)?;
    let parameters = page.parameters().into_iter();
    parameters
        .map(|(code, value)| Ok((code, u32::from_be_bytes(value[..4].try_into()?))))
        .collect()
}

/// The provider's guest learns the pool's free space. A tenant's guest learns only what its own volume uses.
pub(super) fn log_page(context: &Context) -> Result<String> {
    with_pool(context, "thin-log", (&["d1", "d2"], 256), &[], |lab| {
        lab.cli(&[
            "tenant",
            "create",
            "acme",
            "--quota",
            "1G",
            "--from",
            "127.0.0.0/8",
        ])?;
        let mut of_tenant = lab.address(lab.create("acme/disk", 64, &["--thin"])?);
        of_tenant.target.push_str(":acme");
        let own = lab.address(lab.create("disk", 64, &["--thin", "--copies", "2"])?);
        let write = |disk: &Address, mib: usize| {
            let mut session = disk.log_in()?;
            session.write(disk.unit(), 0, vec![1; mib << 20].into(), 512, false)?;
            anyhow::Ok(session)
        };
        let (mut tenant, mut provider) = (write(&of_tenant, 2)?, write(&own, 3)?);
        wait_for("the log page to agree with 'pool space'", LIMIT, || {
            let space = lab.daemon.cli_json(&["pool", "space"]).ok()?;
            let mut groups = space["groups"].as_array()?.iter();
            let group = groups.find(|group| group["copies"] == 2 && group["tenant"].is_null())?;
            let free_mib = u32::try_from(group["free_bytes"].as_u64()? >> 20).ok()?;
            let seen = resources(&mut provider, own.unit()).ok()?;
            (free_mib > 0 && seen == [(1, free_mib), (2, 3)]).then_some(())
        })?;
        let seen = resources(&mut tenant, of_tenant.unit())?;
        ensure!(seen == [(2, 2)], "a tenant sees {seen:?}");
        Ok("a tenant sees only its own use".to_owned())
    })
}

/// A guest that stays logged in is told of a conversion in each direction.
pub(super) fn conversion(context: &Context) -> Result<String> {
    with_pool(context, "thin-conversion", (&["d1"], 256), &[], |lab| {
        let disk = lab.address(lab.create("disk", 8, &[])?);
        let (mut session, lun) = (disk.log_in()?, disk.unit());
        for (option, exponent) in [("--thin", 11), ("--thick", 0)] {
            lab.cli(&["volume", "migrate", "disk", option])?;
            lab.wait_until_good("disk")?;
            wait_for("INQUIRY DATA HAS CHANGED", LIMIT, || {
                let sense = session.test_unit_ready(lun).err()?.sense()?;
                (sense.additional == AdditionalSense::INQUIRY_DATA_HAS_CHANGED).then_some(())
            })?;
            let page = LogicalBlockProvisioning::parse(&session.vital_product_data(lun, 0xb2)?)?;
            ensure!(
                page.threshold_exponent == exponent,
                "after {option}: {page:?}"
            );
        }
        Ok("the guest was told twice".to_owned())
    })
}
