//! Hashes and compares the passwords of etcd's users. That takes a processor for a tenth of a second on purpose, so it is done on threads
//! that serve nothing, and for few callers at once. This also bounds how fast anybody can guess, and how many tokens there are.

use super::status::status;
use bytes::Bytes;
use ring::pbkdf2::{PBKDF2_HMAC_SHA512, derive, verify};
use std::num::NonZeroU32;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tonic::Status;
use understudy_etcd::messages::Password;
use understudy_etcd::refusal;

/// As OWASP recommends for this hash. Each password has its own number, so this can rise.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(210_000).expect("it is not zero");
/// Whatever a native client wrote there.
const ITERATIONS_MAX: u32 = 10 * ITERATIONS.get();
const PASSWORD_BYTES_MAX: usize = 1_024;
/// For a turn; then the caller is told that there are too many.
const WAITS: Duration = Duration::from_secs(5);

static TURNS: Semaphore = Semaphore::const_new(2);

pub async fn hash(password: String) -> Result<Password, Status> {
    in_turn(password, |password| {
        let (salt, mut hash) = (rand::random::<[u8; 16]>(), [0; 32]);
        derive(PBKDF2_HMAC_SHA512, ITERATIONS, &salt, password, &mut hash);
        Password {
            salt: Bytes::copy_from_slice(&salt),
            iterations: ITERATIONS.get(),
            hash: Bytes::copy_from_slice(&hash),
        }
    })
    .await
}

/// Without one to compare with it takes as long, so that nobody learns which users there are.
pub async fn is_right(password: String, kept: Option<Password>) -> Result<bool, Status> {
    let Some(kept) = kept else {
        return hash(password).await.map(|_| false);
    };
    let iterations = NonZeroU32::new(kept.iterations.min(ITERATIONS_MAX)).unwrap_or(ITERATIONS);
    in_turn(password, move |password| {
        kept.hash.len() == 32
            && verify(
                PBKDF2_HMAC_SHA512,
                iterations,
                &kept.salt,
                password,
                &kept.hash,
            )
            .is_ok()
    })
    .await
}

async fn in_turn<T: Send + 'static>(
    password: String,
    work: impl FnOnce(&[u8]) -> T + Send + 'static,
) -> Result<T, Status> {
    if password.len() > PASSWORD_BYTES_MAX {
        return Err(Status::invalid_argument(
            "a password has at most 1,024 bytes",
        ));
    }
    let turn = timeout(WAITS, TURNS.acquire()).await;
    let turn = turn.map_err(|_| status(refusal::TOO_MANY_REQUESTS))?;
    let worked = tokio::task::spawn_blocking(move || {
        // It counts until it is done, also when its caller went.
        let _turn = turn;
        work(password.as_bytes())
    });
    worked.await.map_err(|_| status(refusal::STOPPED))
}
