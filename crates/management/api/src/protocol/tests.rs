//! The wire forms.

use jiff::Timestamp;

use super::*;
use crate::commands;
use crate::model::{AccessRight, LostUntil, Registrants, TokenRole, Writes};
use crate::protocol::MetricsFormat;

fn round_trip(request: Request) -> String {
    let line = serde_json::to_string(&Envelope::new(request.clone())).unwrap();
    assert!(!line.contains('\n'), "one request is one line");
    let back: Envelope = serde_json::from_str(&line).unwrap();
    assert_eq!(back, Envelope::new(request));
    line
}

#[test]
fn requests_survive_the_wire() {
    let name = || "vol\n1".to_owned();
    let requests = [
        Request::Status(commands::Status {}),
        Request::Health(commands::Health {}),
        Request::DeviceAdd(commands::DeviceAdd {
            server: None,
            name: name(),
            path: "/dev/sd b".into(),
            size_bytes: Some(1 << 30),
            preallocate: false,
            direct: true,
            page_cache: false,
            force: true,
            secret_file: None,
        }),
        Request::DeviceEvacuate(commands::DeviceEvacuate {
            name: name(),
            rate_bytes_per_second: None,
        }),
        Request::DeviceReplace(commands::DeviceReplace {
            old: name(),
            new: name(),
            rate_bytes_per_second: Some(1),
        }),
        Request::DeviceFail(commands::DeviceFail {
            name: name(),
            force: true,
        }),
        Request::DeviceOnline(commands::DeviceOnline {
            name: name(),
            path: Some("/dev/sdb".into()),
            secret_file: None,
            force: false,
        }),
        Request::PoolShow(commands::PoolShow {}),
        Request::PoolSpace(commands::PoolSpace {}),
        Request::PoolSet(commands::PoolSet {
            repair_after: Some(name()),
            overcommit: Some(name()),
            warn_at: Some(name()),
            give_up_snapshots: Some(crate::model::GiveUpSnapshots::Own),
            require_encryption: Some(true),
            checksums: Some(crate::model::ChecksumsDefault::Mirrored),
            checksum_cache_bytes: Some(1 << 20),
            dirty_limit_bytes: Some(1 << 30),
            dirty_unlimited: true,
            verify_every: Some(name()),
        }),
        Request::PoolDiscardRecord(commands::PoolDiscardRecord { record: name() }),
        Request::PoolReclaim(commands::PoolReclaim {}),
        Request::PoolRepairSuspend(commands::PoolRepairSuspend {}),
        Request::PoolRepairResume(commands::PoolRepairResume {}),
        Request::PoolImport(commands::PoolImport {
            paths: vec!["/a".into()],
            direct: false,
            page_cache: false,
            secret_file: None,
        }),
        Request::PoolExport(commands::PoolExport { force: true }),
        Request::PoolBackup(commands::PoolBackup { secrets: true }),
        Request::PoolRestore(commands::PoolRestore {
            backup: Box::new(Backup {
                format: name(),
                version: 1,
                target_name: name(),
                credentials: None,
                schedules: Vec::new(),
                protected: Vec::new(),
                sites: Vec::new(),
                replicas: Vec::new(),
                aliases: Vec::new(),
                repair_after: Some(name()),
                job_limit: Some(2),
                devices: vec![BackupDevice {
                    name: name(),
                    path: name().into(),
                    size_bytes: 1,
                    needs_bytes: None,
                    direct: true,
                    secret_file: Some(name().into()),
                }],
                ..Backup::default()
            }),
            dry_run: true,
        }),
        Request::PoolJoin(commands::PoolJoin {
            paths: vec!["/a".into()],
            secret_file: None,
        }),
        Request::PoolLeave(commands::PoolLeave {}),
        Request::PoolAddressAdd(commands::PoolAddressAdd {
            nvme_port: None,
            address: "10.0.0.5".parse().unwrap(),
            prefix: None,
            interface: Some("eth0".into()),
            tcp_port: 3260,
            target_port: Some(1),
            force: true,
        }),
        Request::PoolAddressList(commands::PoolAddressList {}),
        Request::PoolAddressRemove(commands::PoolAddressRemove {
            address: "fd00::5".parse().unwrap(),
        }),
        Request::HeadList(commands::HeadList {}),
        Request::HeadSwitch(commands::HeadSwitch { server: name() }),
        Request::HeadRemove(commands::HeadRemove {
            server: name(),
            dead: true,
        }),
        Request::HeadFenceBy(commands::HeadFenceBy {
            server: name(),
            methods: vec!["stonith:fence_x?a=b".parse().unwrap()],
        }),
        Request::HeadTakeOver(commands::HeadTakeOver { dead: vec![name()] }),
        Request::TokenAdd(commands::TokenAdd {
            name: name(),
            role: TokenRole::Operate,
            lifetime_s: None,
        }),
        Request::TokenList(commands::TokenList {}),
        Request::ChapList(commands::ChapList {}),
        Request::ChapRemove(commands::ChapRemove {
            user: name(),
            force: true,
        }),
        Request::TokenRemove(commands::TokenRemove { name: name() }),
        Request::DeviceAvailable(commands::DeviceAvailable { server: None }),
        Request::DeviceList(commands::DeviceList {}),
        Request::DeviceShow(commands::DeviceShow { name: name() }),
        Request::DeviceClearErrors(commands::DeviceClearErrors { name: name() }),
        Request::DeviceRemove(commands::DeviceRemove { name: name() }),
        Request::VolumeCreate(VolumeCreate {
            checksums: Some(true),
            verify_every: None,
            labels: Default::default(),
            uuid: None,
            provider_limits: None,
            name: name(),
            size_bytes: u64::MAX,
            on: vec!["a".into(), "b".into()],
            keys_on: vec!["c".into()],
            block_size_bytes: 4096,
            persist_always: true,
            writes: Writes::Cached,
            shape: Shape {
                layout: Some(LayoutName::Striped),
                columns: Some(4),
                stripe_unit_bytes: Some(65536),
                mirrors: Some(2),
            },
            thin: Some(true),
            chunk_bytes: Some(262_144),
            allow_degraded: false,
            lun: Some(7),
            identity: Some(VolumeIdentity {
                naa: name(),
                serial: name(),
            }),
            registrants: Some(Registrants::Initiator),
            grants: [(name(), AccessRight::ReadWrite)].into(),
            prefix_grants: [(name(), AccessRight::None)].into(),
            iops: None,
            rate_bytes_per_second: None,
        }),
        Request::VolumeSet(commands::VolumeSet {
            checksums: Some(false),
            protected: None,
            on: None,
            persist_always: false,
            by_tenant: false,
            labels: Default::default(),
            verify_every: None,
            name: name(),
            writes: Some(Writes::Durable),
            registrants: Some(Registrants::Initiator),
            iops: None,
            rate_bytes_per_second: None,
        }),
        Request::VolumeRename(commands::VolumeRename {
            name: name(),
            new_name: name(),
        }),
        Request::VolumeAddMirror(commands::VolumeAddMirror {
            name: name(),
            on: vec![],
            rate_bytes_per_second: None,
        }),
        Request::VolumeRemoveMirror(commands::VolumeRemoveMirror {
            name: name(),
            with_related: false,
            plex: Some(0),
            on: None,
        }),
        Request::VolumeMigrate(commands::VolumeMigrate {
            name: name(),
            with_related: false,
            to: vec!["a".into()],
            thin: Some(true),
            chunk_bytes: Some(1 << 18),
            keys_to: vec![],
            shape: Shape::default(),
            rate_bytes_per_second: Some(u64::MAX),
        }),
        Request::VolumeVerify(commands::VolumeVerify {
            name: name(),
            repair: true,
            believe: Some(name()),
        }),
        Request::VolumeVerifyAll(commands::VolumeVerifyAll { repair: true }),
        Request::VolumeAcceptRollback(commands::VolumeAcceptRollback {
            name: name(),
            believe: None,
            zero: None,
            without_lost_slabs: false,
        }),
        Request::JobList(commands::JobList {
            show: Some(crate::protocol::JobScope::All),
        }),
        Request::JobLimitShow(commands::JobLimitShow {}),
        Request::JobLimitSet(commands::JobLimitSet { limit: 2 }),
        Request::JobShow(commands::JobShow {
            volume: name(),
            job: None,
        }),
        Request::JobControl(commands::JobControl {
            volume: name(),
            action: JobAction::Rate(Some(7)),
            job: None,
        }),
        Request::JobControl(commands::JobControl {
            volume: name(),
            action: JobAction::Pause,
            job: Some(name()),
        }),
        Request::JobEnded(commands::JobEnded {
            volume: name(),
            job: None,
        }),
        Request::JobWait(commands::JobWait {
            jobs: vec![JobName {
                volume: name(),
                id: name(),
            }],
        }),
        Request::KeysRecoverShow(commands::KeysRecoverShow {
            volume: name(),
            from: name(),
        }),
        Request::KeysRecover(commands::KeysRecover {
            volume: name(),
            from: name(),
            proof: u64::MAX,
            clear: true,
            until: LostUntil::Replaced,
        }),
        Request::VolumeCancelSanitize(commands::VolumeCancelSanitize { name: name() }),
        Request::KeysClearLost(commands::KeysClearLost { volume: name() }),
        Request::VolumeList(commands::VolumeList::default()),
        Request::VolumeShow(commands::VolumeShow { name: name() }),
        Request::VolumeDelete(commands::VolumeDelete {
            name: name(),
            force: true,
            snapshots: false,
            newest_snapshot: None,
        }),
        Request::VolumeGrow(commands::VolumeGrow {
            name: name(),
            growth: Growth::By(1),
        }),
        Request::VolumeMap(commands::VolumeMap {
            name: name(),
            offset_bytes: Some(0),
        }),
        Request::Grant(commands::Grant {
            only: false,
            volume: name(),
            initiator: "*".into(),
            access: AccessRight::ReadOnly,
        }),
        Request::Grants(commands::Grants { volume: name() }),
        Request::GrantRemove(commands::GrantRemove {
            volume: name(),
            initiator: name(),
        }),
        Request::GrantsOfAll(commands::GrantsOfAll::default()),
        Request::GrantsTo(commands::GrantsTo { initiator: name() }),
        Request::Keys(commands::Keys { volume: name() }),
        Request::KeysRemove(commands::KeysRemove {
            volume: name(),
            which: WhichKeys::Key("0x1".into()),
            generation: 3,
        }),
        Request::KeysRemove(commands::KeysRemove {
            volume: name(),
            which: WhichKeys::All,
            generation: u32::MAX,
        }),
        Request::DomainCreate(DomainCreate {
            name: name(),
            volumes: vec![name()],
            quorum: Some(QuorumLocation::Server {
                address: "h:1".into(),
                name: Some(name()),
            }),
            quorum_votes: Some(1),
            prefer: fencing::Prefer::Holder,
            window_ms: Some(0),
            fence_on_preempt: false,
            mailbox_on: vec![name()],
            members: [(
                name(),
                NewMember {
                    initiators: vec![name()],
                    votes: 1,
                    methods: vec![name()],
                },
            )]
            .into(),
            mailbox: None,
        }),
        Request::DomainList(commands::DomainList {}),
        Request::DomainShow(commands::DomainShow { name: name() }),
        Request::DomainDelete(commands::DomainDelete { name: name() }),
        Request::DomainVolumeAdd(commands::DomainVolumeAdd {
            domain: name(),
            volume: name(),
        }),
        Request::DomainVolumeRemove(commands::DomainVolumeRemove {
            domain: name(),
            volume: name(),
        }),
        Request::DomainQuorum(commands::DomainQuorum {
            domain: name(),
            quorum: Some(QuorumLocation::Device(name())),
        }),
        Request::MemberAdd(MemberAdd {
            domain: name(),
            member: name(),
            initiators: vec![name()],
            votes: 0,
            methods: vec![
                fencing::Method::Fabric,
                "stonith:x?a=%20".parse().expect("a method"),
            ],
        }),
        Request::MemberRemove(commands::MemberRemove {
            domain: name(),
            member: name(),
        }),
        Request::MemberList(commands::MemberList { domain: name() }),
        Request::DomainRace(DomainRace {
            domain: name(),
            member: name(),
            with: vec![name()],
            id: uuid::Uuid::max(),
            epoch: Some(u64::MAX),
        }),
        Request::Fence(commands::Fence {
            domain: name(),
            member: name(),
            methods: vec![],
            wait_ms: 1,
            asked_by: vec![],
        }),
        Request::Unfence(commands::Unfence {
            domain: name(),
            member: name(),
            boot: Some(uuid::Uuid::max()),
            only_if: None,
        }),
        Request::Load(commands::Load {}),
        Request::Metrics(commands::Metrics {
            format: MetricsFormat::Openmetrics,
            without: Vec::new(),
        }),
        Request::SessionList(commands::SessionList {}),
        Request::SessionDrop(commands::SessionDrop { id: u64::MAX }),
        Request::Events(commands::Events {
            all_jobs: true,
            revision: None,
            since: Some(Timestamp::UNIX_EPOCH),
            follow: true,
            selection: crate::events::filter::Selection {
                last: Some(10),
                ..Default::default()
            },
        }),
    ];
    for request in requests {
        round_trip(request);
    }
}

#[test]
fn the_wire_form_is_as_documented() {
    assert_eq!(
        round_trip(Request::Grant(commands::Grant {
            only: false,
            volume: "v".into(),
            initiator: "iqn.x:y".into(),
            access: AccessRight::ReadWrite
        })),
        r#"{"version":1,"request":{"op":"grant","volume":"v","initiator":"iqn.x:y","access":"rw"}}"#
    );
    let error = Frame::Error(Failure::not_found("no volume 'x'").advise("see 'volume list'"));
    assert_eq!(
        serde_json::to_string(&error).unwrap(),
        r#"{"error":{"kind":"not-found","code":"not-found","message":"no volume 'x'","advice":"see 'volume list'"}}"#
    );
    assert_eq!(
        serde_json::to_string(&Frame::Answer(Answer::Done)).unwrap(),
        r#"{"answer":"done"}"#
    );
}

#[test]
fn unknown_fields_and_operations_are_refused() {
    for line in [
        r#"{"version":1,"request":{"op":"format-everything"}}"#,
        r#"{"version":1,"request":{"op":"volume-delete","name":"v","forced":true}}"#,
        r#"{"version":1}"#,
    ] {
        assert!(serde_json::from_str::<Envelope>(line).is_err(), "{line}");
    }
}

/// What a request is made of in the code does not show on the socket.
#[test]
fn a_request_is_one_flat_object() {
    let line = concat!(
        r#"{"op":"domain-race","domain":"web","member":"a","with":["b"],"#,
        r#""id":"00000000-0000-0000-0000-000000000007","epoch":3}"#
    );
    let request: Request = serde_json::from_str(line).unwrap();
    assert_eq!(serde_json::to_string(&request).unwrap(), line);
    let short = r#"{"op":"volume-create","name":"v","size_bytes":4096,"block_size_bytes":512}"#;
    assert!(serde_json::from_str::<Request>(short).is_ok());
    let unknown = short.replace("size_bytes\":4096", "size_bytes\":4096,\"colour\":1");
    assert!(serde_json::from_str::<Request>(&unknown).is_err());
}

#[test]
fn only_arguments_that_0_2_0_does_not_know_need_the_fourth_link_version() {
    fn check<C: Command + serde::de::DeserializeOwned>(old: &str, new: &str) {
        let version = |text: String| serde_json::from_str::<C>(&text).unwrap().link_version();
        assert!(version(format!("{{{old}}}")) < 4, "{old}");
        assert_eq!(version(format!("{{{old},{new}}}")), 4, "{new}");
    }
    let name = r#""name":"v""#;
    check::<commands::PoolSet>(r#""verify_every":"30d""#, r#""give_up_snapshots":"own""#);
    check::<commands::PoolSet>(r#""verify_every":"30d""#, r#""dirty_limit_bytes":1"#);
    check::<commands::VolumeCreate>(r#""name":"v","size_bytes":512"#, r#""allow_degraded":true"#);
    check::<commands::VolumeDelete>(name, r#""newest_snapshot":"u""#);
    check::<commands::VolumeMigrate>(name, r#""with_related":true"#);
    check::<commands::VolumeRemoveMirror>(name, r#""with_related":true"#);
    check::<commands::SnapshotRollback>(name, r#""accept_damage":true"#);
    check::<commands::SnapshotRead>(
        r#""volume":"v","name":"s","offset_bytes":0,"length_bytes":1"#,
        r#""skip_damaged":true"#,
    );
    assert_eq!(
        commands::VolumeCancelSanitize { name: "v".into() }.link_version(),
        4
    );
    assert_eq!(
        commands::PoolDiscardRecord { record: "r".into() }.link_version(),
        4
    );
}
