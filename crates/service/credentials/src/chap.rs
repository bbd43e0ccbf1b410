//! How the CHAP accounts of the pool combine with those of `--chap-file`.

use api::credentials::ChapAccount;
use host::chap_file::Accounts;

/// Returns the accounts in force. If two accounts have the same user, the one from the file wins. Between two accounts of the
/// pool, the newer one wins.
pub fn combine<'a>(
    file: Option<&Accounts>,
    pool: impl Iterator<Item = &'a ChapAccount>,
) -> Accounts {
    let Accounts {
        iscsi: mut config,
        mut hosts,
    } = file.cloned().unwrap_or_default();
    config.discovery = true;
    let mut pool: Vec<&ChapAccount> = pool.collect();
    pool.sort_by_key(|account| std::cmp::Reverse(account.added));
    for account in pool {
        // An account whose user is an NQN belongs to an NVMe host only if its secrets are valid for NVMe. Otherwise it is an
        // iSCSI account that an older version has stored.
        if account.of_host().is_some_and(|secrets| secrets.is_ok()) {
            if hosts.iter().all(|host| host.user != account.user) {
                hosts.push(account.clone());
            }
            continue;
        }
        let secrets = account
            .secrets
            .iter()
            .map(|secret| secret.as_bytes().to_vec());
        let in_force = iscsi::target::ChapAccount {
            secrets: secrets.collect(),
            initiator_name: account.initiator.clone(),
        };
        config
            .initiators
            .entry(account.user.clone())
            .or_insert(in_force);
        let mutual = account.mutual.clone();
        config.target =
            (config.target).or(mutual.map(|(user, secret)| (user, secret.into_bytes())));
    }
    Accounts {
        iscsi: config,
        hosts,
    }
}
