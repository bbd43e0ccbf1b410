//! Thin volumes on simulated disks, without a pool. Every slot begins with poison, which no read may return.

mod conforms;
mod costs;
mod crashes;
mod faults;
mod full;
mod history;
mod rig;
mod rules;
mod threads;
mod undecided;
