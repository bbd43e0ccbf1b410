//! The daemon's implementations of the traits that the crate `cluster` needs.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, MutexGuard};

use api::events::Operator;
use api::failure::Failure;
use api::model::{Encryption, LostUntil};
use cluster::active::FenceDomains;
use cluster::members::Storage;
use disks::device_list::DeviceList;
use disks::disk::Disk;
use uuid::Uuid;
use volume_manager::{DeviceInfo, Pool, VolumeSettings};

use super::device::DeviceOps;
use super::encryption::EncryptionOps;
use super::keys::KeyOps;
use super::volume::VolumeOps;
use crate::domains::Domains;

impl FenceDomains for Domains {
    fn is_fenced(&self, tenant: Option<&str>, initiator: &str) -> bool {
        self.member_of(tenant, initiator)
            .is_some_and(|(_, is_fenced)| is_fenced)
    }

    fn certificates(&self) -> Vec<(String, Vec<tls::validity::Certificate>)> {
        let holders = self.holders().into_iter();
        let named = holders.map(|it| (it.name(), it.certificates.into_iter().map(|it| it.0)));
        named.map(|(name, all)| (name, all.collect())).collect()
    }

    fn initiators(&self) -> Vec<String> {
        self.all()
            .iter()
            .flat_map(|running| running.domain().members.clone().into_values())
            .flat_map(|member| member.initiators)
            .collect()
    }
}

/// Implements `cluster`'s trait [`Storage`] with the daemon's operations on devices, volumes and keys.
pub(super) struct PoolStorage {
    pub(super) pool: Arc<Pool<Disk>>,
    pub(super) encryption: Arc<EncryptionOps>,
    pub(super) devices: Arc<DeviceOps>,
    pub(super) volumes: Arc<VolumeOps>,
    pub(super) reservations: Arc<KeyOps>,
}

impl Storage for PoolStorage {
    fn lock_list(&self) -> MutexGuard<'_, DeviceList> {
        self.devices.lock_list()
    }

    fn list_shared_devices(&self) -> Result<(), Failure> {
        self.devices.list_shared_devices()
    }

    fn bypass_the_cache(&self) -> Result<bool, Failure> {
        self.devices.bypass_the_cache()
    }

    fn take_back(&self, device: &str) -> Result<(), Failure> {
        self.devices.take_back(device, None, None)
    }

    fn tidy_up(&self) {
        self.devices.tidy_up();
    }

    fn device_remove(&self, device: &str, by: &Operator) -> Result<(), Failure> {
        self.devices.device_remove(device, by)
    }

    fn find_locked(&self, missing: Vec<&DeviceInfo>) -> BTreeSet<Uuid> {
        self.encryption.find_locked(missing)
    }

    fn keep_locked(&self, devices: &BTreeSet<Uuid>) {
        self.encryption.keep_locked(devices);
    }

    fn check_encryption(&self, what: &str, encryption: Encryption) -> Result<(), Failure> {
        self.encryption.admit(what, encryption)
    }

    fn check_encryption_at(&self, path: &Path) -> Result<(), Failure> {
        self.encryption.admit_path(path)
    }

    fn make_durable_for(&self, server: &str) -> Result<(), Failure> {
        let settings = VolumeSettings {
            writes: Some(volume_manager::Writes::Durable),
            verify_every_s: None,
            bytes_per_second: None,
            iops: None,
        };
        let operator = Operator::Server {
            server: server.to_owned(),
        };
        for volume in self.pool.volumes() {
            let record = volume.record();
            if record.writes != volume_manager::Writes::Durable {
                self.volumes
                    .volume_set(&record.name, settings, None, &operator)?;
            }
        }
        Ok(())
    }

    fn recover_keys_of(&self, volume: &str, by: &Operator) -> Result<(), Failure> {
        let inspection = self.reservations.keys_inspect(volume)?;
        if inspection.problem.is_none() {
            return Ok(());
        }
        let mut versions = inspection.versions.iter();
        let newest = versions.find_map(|it| Some((it.devices.first()?, it.token)));
        let (device, token) =
            newest.ok_or_else(|| Failure::refused("this server has no copy of them"))?;
        self.reservations
            .keys_recover(volume, device, token, Some(LostUntil::Registered), by)
            .map(drop)
    }
}
