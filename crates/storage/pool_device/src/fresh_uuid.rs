//! New random identities.

use uuid::Uuid;

/// A new random UUID. In a simulation it comes from the seed, so that a run can be repeated: the order of devices and
/// volumes, and with it the order of operations, follows from identities.
pub fn fresh_uuid() -> Uuid {
    #[cfg(any(test, feature = "simulation"))]
    if let Some(bits) = block::simulation::identity_bits() {
        return uuid::Builder::from_random_bytes(bits).into_uuid();
    }
    Uuid::new_v4()
}

#[cfg(test)]
mod tests {
    use block::simulation::SimWorld;

    use super::fresh_uuid;

    #[test]
    fn in_a_simulation_it_follows_from_the_seed() {
        let of = |seed| SimWorld::seeded(seed).run(async { fresh_uuid() });
        assert_eq!(of(1), of(1));
        assert_ne!(of(1), of(2));
        assert_eq!(of(1).get_version_num(), 4);
        assert_ne!(fresh_uuid(), fresh_uuid());
    }
}
