//! Tenants in a backup of the pool.

use std::collections::BTreeSet;

use api::commands::{ChapAdd, TenantCreate};
use api::events::Operator;
use api::failure::Failure;
use api::names::{Grantee, tenant};
use api::protocol::{Backup, BackupTenant};

use crate::Tenants;
use crate::access::Access;
use crate::settings::new_record;

impl Tenants {
    /// The tenants, as a backup stores them. CHAP accounts are included only with `secrets`; otherwise only their user names are.
    pub fn saved(&self, secrets: bool) -> Vec<BackupTenant> {
        let all = self.all();
        let saved = all.iter().map(|(name, stored)| {
            let (record, chap) = (&stored.record, &stored.access.chap);
            BackupTenant {
                tenant: TenantCreate {
                    name: name.clone(),
                    quota_bytes: record.quota_bytes,
                    volumes_max: Some(record.volumes_max),
                    sessions_max: Some(record.sessions_max),
                    iops: record.limits.iops.map(Into::into),
                    rate_bytes_per_second: record.limits.bytes_per_second.map(Into::into),
                    from: record.from.clone(),
                    on: record.on.clone(),
                    copies_min: record.copies_min,
                    suspended: record.is_suspended,
                },
                chap: if secrets { chap.clone() } else { Vec::new() },
                chap_left_out: chap
                    .iter()
                    .filter(|_| !secrets)
                    .map(|account| account.user.clone())
                    .collect(),
            }
        });
        saved.collect()
    }

    /// Checks the tenants of a backup, and returns the warnings for the operator.
    ///
    /// # Errors
    /// A tenant is not valid or exists already, or a volume or domain belongs to a tenant that the backup lacks.
    pub fn check_saved(&self, backup: &Backup) -> Result<Vec<String>, Failure> {
        let (mut names, mut warnings) = (BTreeSet::new(), Vec::new());
        for BackupTenant {
            tenant,
            chap,
            chap_left_out,
        } in &backup.tenants
        {
            let (name, what) = (&tenant.name, format!("tenant {}", tenant.name));
            new_record(tenant)
                .and_then(|_| Access::default().add_accounts(chap.clone(), false))
                .map_err(|failure| failure.about(&what))?;
            if !names.insert(name.as_str()) || self.get(name).is_ok() {
                return Err(Failure::exists(format!(
                    "{what} is in the pool already, or twice in the backup"
                )));
            }
            if !chap_left_out.is_empty() {
                warnings.push(format!(
                    "the backup has no secrets for the CHAP accounts {} of {what}: add them with '{}'",
                    chap_left_out.join(", "),
                    advice::command!("--tenant {} chap add USER --secret-file FILE", name)
                ));
            }
        }
        let of_volumes = backup.all_volumes().map(|it| {
            (
                &it.name,
                it.grants
                    .keys()
                    .filter_map(|to| Grantee::parse(to).domain())
                    .collect::<Vec<_>>(),
            )
        });
        let of_domains = backup
            .domains
            .iter()
            .map(|it| (&it.name, it.volumes.iter().map(String::as_str).collect()));
        for (name, related) in of_volumes.chain(of_domains) {
            let owner = tenant::of(name);
            if owner.is_some_and(|owner| !names.contains(owner))
                || related.iter().any(|other| tenant::of(other) != owner)
            {
                return Err(Failure::usage(format!(
                    "{name}: its tenant is not in the backup, or it refers to what another one owns"
                ))
                .advise("correct it in the backup"));
            }
        }
        if !names.is_empty() {
            warnings.push("a backup has no tokens: give each tenant new ones with 'ringfence --tenant NAME token add TOKEN --role ROLE'".to_owned());
        }
        Ok(warnings)
    }

    /// Creates a tenant of a backup. Until [`Tenants::finish_restore`], its quota is raised as far as its volumes need, and its
    /// rules for devices and the minimum number of copies are off. So each volume is restored as it was.
    ///
    /// # Errors
    /// The pool cannot store it.
    pub fn begin_restore(
        &self,
        saved: &BackupTenant,
        backup: &Backup,
        by: &Operator,
    ) -> Result<(), Failure> {
        let own = backup
            .volumes
            .iter()
            .filter(|it| tenant::of(&it.name) == Some(&saved.tenant.name));
        let sizes: Vec<u64> = own
            .map(|it| {
                it.size_bytes
                    .saturating_mul(it.shape.mirrors.unwrap_or(1) as u64)
            })
            .collect();
        let record = new_record(&saved.tenant)?;
        self.create(
            &TenantCreate {
                quota_bytes: sizes
                    .iter()
                    .fold(0, |sum: u64, size| sum.saturating_add(*size))
                    .max(record.quota_bytes),
                volumes_max: Some(
                    u32::try_from(sizes.len())
                        .unwrap_or(u32::MAX)
                        .max(record.volumes_max),
                ),
                on: Vec::new(),
                copies_min: None,
                ..saved.tenant.clone()
            },
            by,
        )
        .map(drop)
    }

    /// Gives a restored tenant its real quota, its placement rules and its CHAP accounts. If the rules name devices that the pool
    /// lacks, the restore still succeeds, and health warns.
    ///
    /// # Errors
    /// The pool cannot store them.
    pub fn finish_restore(
        &self,
        BackupTenant { tenant, chap, .. }: &BackupTenant,
        by: &Operator,
    ) -> Result<(), Failure> {
        let record = new_record(tenant)?;
        let set = api::commands::TenantSet {
            name: tenant.name.clone(),
            quota_bytes: Some(record.quota_bytes),
            volumes_max: Some(record.volumes_max),
            sessions_max: None,
            iops: None,
            rate_bytes_per_second: None,
            from: None,
            on: Some(record.on),
            copies_min: record.copies_min,
            suspended: None,
        };
        self.store_settings(set, by)?;
        match chap.is_empty() {
            true => Ok(()),
            false => self
                .add_accounts(
                    &tenant.name,
                    ChapAdd {
                        accounts: chap.clone(),
                        replace: false,
                    },
                    by,
                )
                .map(drop),
        }
    }
}
