//! The ID of one boot of a member.

use sha2::{Digest, Sha256};
use uuid::Uuid;

/// Derives a member's incarnation from the kernel's boot ID (`/proc/sys/kernel/random/boot_id`). `ringfence node` and the fence
/// agent get the same value, and it changes when the guest reboots.
pub fn incarnation(domain: Uuid, boot: Uuid, member: &str) -> Uuid {
    let mut hash = Sha256::new();
    hash.update(b"ringfence node\0");
    hash.update(domain.as_bytes());
    // This is the form in which the kernel prints it.
    hash.update(boot.as_hyphenated().to_string().as_bytes());
    hash.update(member.as_bytes());
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&hash.finalize()[..16]);
    uuid::Builder::from_random_bytes(bytes).into_uuid()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stored fences contain incarnations, so every version must derive the same ones.
    #[test]
    fn the_incarnation_of_a_boot_is_the_same_in_every_version() {
        let boot = "5e7d3c1a-0b5f-4c2e-9d58-3f0a6b1c2d4e".parse().unwrap();
        let name = incarnation(Uuid::from_u128(5), boot, "vm1");
        assert_eq!(name.to_string(), "225acd36-d6f1-43f3-ac46-213ae5459281");
        assert_ne!(name, incarnation(Uuid::from_u128(5), boot, "vm2"));
        assert_ne!(name, incarnation(Uuid::from_u128(6), boot, "vm1"));
        assert_ne!(name, incarnation(Uuid::from_u128(5), Uuid::nil(), "vm1"));
    }
}
