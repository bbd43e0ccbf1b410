//! Cargo and other programs, for the tests and tasks of the checkout.
#![forbid(unsafe_code)]

pub mod checkout;
pub mod daemon;
pub mod guest_image;
pub mod packages;
pub mod ports;
pub mod process;
pub mod skip;
