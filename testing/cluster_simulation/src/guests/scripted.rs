//! Single requests, for scripts that aim at one moment.

use std::ops::Range;
use std::rc::Rc;

use anyhow::{Result, ensure};

use super::initiator::{Answer, Guest, Keys, Request, Session, Unit};
use super::io::Writing;
use super::volume::{Volume, insist, persist};
use super::{Disk, Guests, Place};
use crate::world::{Server, World};

impl Disk {
    /// The first guest tries a write once, and does not flush it.
    pub async fn write_once(&self, range: Range<u64>) -> Answer<()> {
        self.write_as(0, range, Writing::Plain).await
    }

    pub async fn trim_once(&self, range: Range<u64>) -> Answer<()> {
        self.write_as(0, range, Writing::Trim).await
    }
}

/// An iSCSI guest with one path, which it never pings. Its script judges its answers.
pub struct Client {
    session: Rc<Session>,
    unit: Unit,
}

impl Client {
    /// Gives the guest `name` a volume of the first site, and logs it in.
    pub async fn start(world: &World, name: &str, volume: &str, server: &Server) -> Result<Self> {
        let guest = Guest {
            name: name.into(),
            ..Guests::of(world).all[0].clone()
        };
        let place = Place::new(0, volume);
        let Volume { target, unit, .. } = Volume::look_up(world, &place).await;
        insist(world, "a grant", async || {
            place.grant(world, &guest, "rw").await
        })
        .await;
        let session =
            persist(async || Session::open(&guest, &target, server.host.addresses()[0]).await)
                .await?;
        Ok(Self {
            session: Rc::new(session),
            unit,
        })
    }

    /// Another volume on the same session.
    pub(super) async fn with_volume(&self, world: &World, volume: &str) -> Self {
        let unit = Volume::look_up(world, &Place::new(0, volume)).await.unit;
        Self {
            session: Rc::clone(&self.session),
            unit,
        }
    }

    pub(super) async fn keys(&self) -> Answer<Keys> {
        self.session.keys(self.unit).await
    }

    pub async fn fill(&self, range: Range<u64>, byte: u8) -> Answer<()> {
        let data = vec![byte; (range.end - range.start) as usize].into();
        self.session
            .execute(
                self.unit,
                &Request::Write {
                    range,
                    data,
                    fua: false,
                },
            )
            .await
            .map(drop)
    }

    pub(super) async fn execute(&self, request: Request) -> Answer<()> {
        self.session.execute(self.unit, &request).await.map(drop)
    }

    pub async fn trim(&self, range: Range<u64>) -> Answer<()> {
        self.session
            .execute(self.unit, &Request::Trim(range))
            .await
            .map(drop)
    }

    pub async fn unmap(&self, range: Range<u64>) -> Answer<()> {
        self.execute(Request::Unmap(range)).await
    }

    pub async fn register(&self, key: u64) -> Answer<()> {
        self.execute(Request::Register { key }).await
    }

    pub async fn flush(&self) -> Answer<()> {
        self.session
            .execute(self.unit, &Request::Flush)
            .await
            .map(drop)
    }

    pub async fn read(&self, range: Range<u64>) -> Answer {
        self.session.execute(self.unit, &Request::Read(range)).await
    }

    /// Fails unless the range can be read, and has only this byte.
    pub async fn expect(&self, range: Range<u64>, byte: u8) -> Result<()> {
        let wrong = self
            .read(range.clone())
            .await?
            .into_iter()
            .find(|it| *it != byte);
        ensure!(
            wrong.is_none(),
            "{range:?} reads as {wrong:?}, and not as {byte}"
        );
        Ok(())
    }
}
