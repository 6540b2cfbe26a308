//! Subscriptions to a distribution: what a namespace has for this process, kept on its disk and always at hand.
//!
//! ```no_run
//! # #[cfg(feature = "subscriber")]
//! # async fn page() -> Result<(), understudy_client::Error> {
//! use understudy_client::Subscription;
//!
//! let config = Subscription::to("config", ["http://127.0.0.1:7430"])
//!     .scope(["host/web-17/", "all/"]) // the first that has a name counts
//!     .cache("/var/lib/shop/config")
//!     .check(|next| next.parse::<u32>("threads").map(drop))
//!     .start()
//!     .await?;
//! loop {
//!     println!("{} threads", config.parse::<u32>("threads")?);
//!     config.changed().await?;
//! }
//! # }
//! ```
//!
//! `start` returns at once if the cache has a state. If there is none, `start_patiently` waits for a server as long as it takes. With
//! `fresh` both wait for the newest state.
//!
//! `values` returns a state that does not change while you use it, and `open` reads a large value piece by piece. `rejected` says why
//! the newest version is not used, `trouble` why nothing new arrives, and `age` how old the state is at most.
//!
//! In the check, `next.is_open()` says that the update waits for consent. A subscription with `without_consent` is not asked.
//!
//! `machine` decides, on the states in `contents`, and is pure. The rest comes with the feature `subscriber`: `keeper` carries out what
//! it says, with the folder of `cache`; `stream` follows a server, and says on each `open_stream` how the subscriber stands;
//! `subscription` is what a program sees. Large files come behind the objects that name them (`fetching`), into `files`. A relay receives its
//! states through `relaying`, and the pure `relay` decides what its subscribers are sent.

pub mod contents;
pub mod machine;
#[doc(hidden)]
pub mod relay;

#[cfg(feature = "subscriber")]
mod cache;
#[cfg(feature = "subscriber")]
mod entries;
#[cfg(feature = "subscriber")]
mod fetching;
#[cfg(feature = "subscriber")]
mod files;
#[cfg(feature = "subscriber")]
mod identity;
#[cfg(feature = "subscriber")]
mod keeper;
#[cfg(feature = "subscriber")]
mod kept;
#[cfg(feature = "subscriber")]
mod offered;
#[cfg(feature = "subscriber")]
mod open_stream;
#[cfg(feature = "subscriber")]
mod reader;
#[cfg(feature = "subscriber")]
#[doc(hidden)]
pub mod relaying;
#[cfg(feature = "subscriber")]
mod status;
#[cfg(feature = "subscriber")]
mod store;
#[cfg(feature = "subscriber")]
mod stream;
#[cfg(feature = "subscriber")]
mod subscription;
#[cfg(feature = "subscriber")]
mod values;

#[cfg(feature = "subscriber")]
pub use {
    keeper::Verdict,
    reader::ValueReader,
    subscription::{Subscriber, Subscription},
    values::{Named, ValueError, Values},
};
