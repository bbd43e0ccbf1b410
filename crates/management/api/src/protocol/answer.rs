//! The results of commands.

use fencing::QuorumReply;
use serde::{Deserialize, Serialize};

use super::Backup;
use crate::alert::Alert;
use crate::compiled_once::compiled_once;
use crate::credentials::ChapUser;
use crate::failure::Failure;
use crate::health::Health;
use crate::model::{
    AvailableDisk, CertificateInfo, Computer, Device, Domain, DomainMember, Fence, Grant,
    GrantInForce, Grants, Invitation, Job, JobEnd, Keys, KeysRecovery, Load, Pool, PoolAddress,
    RaceVerdict, Restore, Schedule, ServerStatus, Session, Snapshot, SnapshotChanges, SnapshotData,
    Status, Token, Transfer, Verified, VerifiedAll, Volume, VolumeMap,
};

/// The result of a command, which travels as one kind of [`Answer`].
pub trait Reply: Serialize + Sized {
    /// Wraps it.
    fn into_answer(self) -> Answer;

    /// Unwraps it. An answer of another kind is an error.
    fn from_answer(answer: Answer) -> Result<Self, Failure>;
}

macro_rules! answers {
    ($($(#[$about:meta])* $kind:ident($reply:ty),)*) => {
        /// The result of any command. Only one at a time is on its way to a socket, so its size does not matter.
        #[allow(clippy::large_enum_variant)]
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        #[serde(remote = "Self", rename_all = "kebab-case")]
        pub enum Answer {
            /// Done, without a result.
            Done,
            $($(#[$about])* $kind($reply),)*
        }

        $(impl Reply for $reply {
            fn into_answer(self) -> Answer {
                Answer::$kind(self)
            }

            fn from_answer(answer: Answer) -> Result<Self, Failure> {
                match answer {
                    Answer::$kind(reply) => Ok(reply),
                    other => Err(unexpected(&other)),
                }
            }
        })*
    };
}

answers! {
    /// What the daemon serves.
    Status(Status),
    /// Its health.
    Health(Health),
    /// What a bug report needs.
    SupportFile(crate::model::SupportFile),
    /// One alert.
    Alert(Alert),
    /// Alerts by name.
    Alerts(Vec<Alert>),
    /// A token, as it was made.
    Token(Token),
    /// Tokens by name.
    Tokens(Vec<Token>),
    /// CHAP accounts by user.
    ChapUsers(Vec<ChapUser>),
    /// Disks that are not in the pool, by path.
    AvailableDisks(Vec<AvailableDisk>),
    /// One tenant.
    Tenant(crate::model::Tenant),
    /// Tenants by name.
    Tenants(Vec<crate::model::Tenant>),
    /// The other sites.
    Sites(crate::model::Sites),
    /// An invitation for another site.
    SiteInvitation(crate::model::SiteInvitation),
    /// One replica group.
    ReplicaGroup(crate::model::ReplicaGroup),
    /// Replica groups by name.
    ReplicaGroups(Vec<crate::model::ReplicaGroup>),
    /// What a promotion has done.
    Promotion(crate::model::Promotion),
    /// What a site has kept when it rejoined.
    Rejoined(crate::model::Rejoined),
    /// One device.
    Device(Device),
    /// Devices by name.
    Devices(Vec<Device>),
    /// One volume.
    Volume(Volume),
    /// Volumes by LUN.
    Volumes(Vec<Volume>),
    /// One snapshot.
    Snapshot(Snapshot),
    /// Snapshots by the LUN of their volume, oldest first.
    Snapshots(Vec<Snapshot>),
    /// What was written between two snapshots.
    SnapshotChanges(SnapshotChanges),
    /// A part of the data of a snapshot.
    SnapshotData(SnapshotData),
    /// A transfer that has begun.
    Transfer(Transfer),
    /// One schedule.
    Schedule(Schedule),
    /// Schedules by name.
    Schedules(Vec<Schedule>),
    /// How a volume is reached.
    Connection(crate::model::Connection),
    /// Where a volume lies.
    Map(VolumeMap),
    /// The grant as it is now.
    Grant(Grant),
    /// All grants of a volume.
    Grants(Grants),
    /// The grants of all volumes, by LUN.
    AllGrants(Vec<Grants>),
    /// What somebody may use, by LUN.
    Uses(Vec<GrantInForce>),
    /// The aliases of initiators, by initiator.
    Aliases(Vec<crate::model::Alias>),
    /// A private region.
    Keys(Keys),
    /// Sessions by identity.
    Sessions(Vec<Session>),
    /// The pool.
    Pool(Pool),
    /// The space of the pool.
    PoolSpace(crate::model::PoolSpace),
    /// What takes the most space.
    Largest(crate::model::Largest),
    /// When the pool was verified.
    PoolVerification(crate::model::PoolVerification),
    /// What a pool is made of.
    Backup(Backup),
    /// What was made of a backup.
    Restore(Restore),
    /// The disks of a cluster.
    Cluster(crate::model::Cluster),
    /// Addresses of the pool.
    Addresses(Vec<PoolAddress>),
    /// The servers that share the pool, by name.
    #[serde(rename = "heads")]
    Servers(Vec<ServerStatus>),
    /// The servers and the witness of the pool, by name.
    #[serde(rename = "machines")]
    Computers(Vec<Computer>),
    /// Whether a server can be stopped.
    Maintenance(crate::model::Maintenance),
    /// What the recovery of a pool on one server does.
    ServerRecovery(crate::model::ServerRecovery),
    /// An invitation for a server or a witness.
    Invitation(Invitation),
    /// One job.
    Job(Job),
    /// Several jobs.
    Jobs(Vec<Job>),
    /// How many jobs run at a time.
    JobLimit(crate::protocol::JobLimit),
    /// How jobs ended, in the order asked for.
    JobEnds(Vec<JobEnd>),
    /// What a comparison found.
    Verified(Verified),
    /// What the comparison of all volumes found.
    VerifiedAll(VerifiedAll),
    /// What recovering keys would do.
    KeysRecovery(KeysRecovery),
    /// One fence domain.
    Domain(Domain),
    /// Fence domains by name.
    Domains(Vec<Domain>),
    /// Members of a fence domain by name.
    Members(Vec<DomainMember>),
    /// What a quorum server says.
    Quorum(QuorumReply),
    /// How a race ended for who claimed.
    Race(RaceVerdict),
    /// Who loads the storage.
    Load(Load),
    /// The I/O of the recent past.
    History(crate::model::History),
    /// What has changed.
    Overview(crate::model::Overview),
    /// Who may use a volume now.
    Fencing(crate::model::Fencing),
    /// What a device's failure would take away.
    Impact(crate::model::Impact),
    /// Figures as a monitoring system reads them.
    Metrics(String),
    /// Certificates, the daemon's own first.
    Certificates(Vec<CertificateInfo>),
    /// HTTPS with the pool's own CA.
    Https(crate::model::Https),
    /// What a new client needs.
    ClientSetup(crate::model::ClientSetup),
    /// What a change would do to guests.
    Warnings(crate::model::Warnings),
    /// A fence that is proven.
    Fence(Fence),
}

compiled_once!(Answer);

impl Reply for Answer {
    fn into_answer(self) -> Answer {
        self
    }

    fn from_answer(answer: Answer) -> Result<Self, Failure> {
        Ok(answer)
    }
}

impl Reply for () {
    fn into_answer(self) -> Answer {
        Answer::Done
    }

    fn from_answer(answer: Answer) -> Result<Self, Failure> {
        match answer {
            Answer::Done => Ok(()),
            other => Err(unexpected(&other)),
        }
    }
}

/// The answer was of another kind than asked for: the daemon is broken or of another version.
pub fn unexpected(answer: &Answer) -> Failure {
    Failure::failed(format!("the daemon gave an unexpected answer: {answer:?}"))
        .advise("the command line and the daemon must have the same version: restart the daemon after an upgrade")
}
