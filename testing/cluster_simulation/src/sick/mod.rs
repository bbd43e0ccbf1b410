//! Parts that are sick and not dead. With one of them, guests wait for seconds at most, and no healthy part is blamed.

pub mod system_disk;
