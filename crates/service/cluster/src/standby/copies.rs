//! The data that a standby gets from the active server over the network, and not from the devices: credentials, events and the
//! CA's key.

mod ca_key;
mod credentials;
mod events;

use std::sync::Arc;

use ::credentials::Credentials;
use links::Links;
use volume_manager::standby::STILL;

use self::ca_key::KeyCopier;
use self::events::EventCopier;
use super::Daemon;
use super::devices::Devices;
use crate::https::PoolHttps;
use crate::route::Route;

pub(super) struct Copies {
    credentials: Arc<Credentials>,
    events: EventCopier,
    ca_key: KeyCopier,
}

impl Copies {
    pub(super) fn new(daemon: &Daemon<'_>) -> Self {
        let events = event_log::copies::Copies::new(daemon.log, daemon.name, daemon.key);
        Self {
            credentials: Arc::clone(daemon.credentials),
            events: EventCopier::new(events),
            ca_key: KeyCopier::new(daemon.https, daemon.key),
        }
    }

    /// This server's tokens, webhooks and CHAP accounts.
    pub(super) fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// This server's copy of the settings for HTTPS.
    pub(super) fn https(&self) -> &PoolHttps {
        &self.ca_key.https
    }

    /// Starts the exchanges with the active server that are due. It does not wait for the network.
    pub(super) fn follow(&mut self, devices: &Devices, links: &Arc<Links>) {
        if devices.is_removed() {
            self.https().forget();
        }
        let Some(notice) = devices.notice() else {
            return;
        };
        let route = Route::to(notice, links);
        self.credentials.see(
            notice.credentials.clone(),
            Arc::new(move |offer| credentials::ask(&route, offer)),
        );
        if devices.is_served(STILL) {
            self.events.follow(notice, links);
            self.ca_key.follow(notice, links);
        }
    }
}
