//! The operating system's secure random number generator, which is the only source of secrets.

use ring::rand::{SecureRandom, SystemRandom};

use crate::types::Secret;

pub fn secret() -> Secret {
    let mut secret = Secret::default();
    fill(&mut secret.0);
    secret
}

/// Fills `bytes` with random data.
///
/// # Panics
///
/// If the system's generator fails, because nothing secure can be done without it.
pub fn fill(bytes: &mut [u8]) {
    SystemRandom::new().fill(bytes).expect("the system gives random numbers");
}
