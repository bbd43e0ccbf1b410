//! Random bytes for keys and secrets, and bytes as text.

use api::failure::Failure;

/// As many as are wanted: nobody guesses them.
///
/// # Errors
/// The kernel gives none.
pub fn random_bytes<const COUNT: usize>() -> Result<[u8; COUNT], Failure> {
    let mut bytes = [0; COUNT];
    match getrandom::fill(&mut bytes) {
        Ok(()) => Ok(bytes),
        Err(error) => Err(Failure::failed(format!(
            "cannot get random bytes from the kernel: {error}"
        ))),
    }
}
