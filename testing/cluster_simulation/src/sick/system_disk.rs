//! A state directory that is full, fails or hangs.
