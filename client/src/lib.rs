//! The Understudy client. It fails over automatically, and every update runs only once.
//!
//! ```no_run
//! # #[cfg(feature = "grpc")]
//! # async fn page() -> Result<(), understudy_client::Error> {
//! use understudy_client::{Class, Client, Expected, ReadLevel};
//!
//! // The public addresses of some nodes or managers. Nothing needs to be up yet.
//! let client = Client::connect(["http://127.0.0.1:7420"]).await?;
//! let shop = client.namespace("shop");
//!
//! // A write carries a request id, and is retried under that id until its deadline: at the primary, then at the
//! // other cached replicas in order, then wherever the managers point. The write runs only once.
//! let written = shop.put("apple", "3 baskets").await?;
//! println!("{} at {} (again: {})", written.request_id, written.pair, written.duplicate);
//!
//! // Each read chooses its freshness.
//! let apple = shop.get("apple").level(ReadLevel::Session).await?;
//!
//! // A transaction is atomic. A tag in braces keeps its keys in one shard, which is required unless the namespace has
//! // the setting `transactions`. A failed condition is an outcome, not an error.
//! let moved = shop
//!     .transaction()
//!     .if_present("{7}cart")
//!     .add("{7}cart", "items", 1)
//!     .append("{7}history", "", "apple;")
//!     .await?;
//! if !moved.applied() {
//!     println!("there is no cart: {:?}", moved.outcome);
//! }
//! if let Some(apple) = apple {
//!     shop.compare_and_set("apple", Expected::Pair(apple.pair), "2 baskets").await?;
//! }
//!
//! // An error's class separates problems of the request, the servers and the stores from an unknown outcome.
//! let write = shop.put("pear", "1");
//! match write.await {
//!     Ok(written) => println!("durable: {:?}, {} more copies", written.level, written.copies_durable),
//!     Err(error) => match error.class() {
//!         Class::Invalid | Class::NotFound | Class::Refused => println!("will never work: {error}"),
//!         Class::Unavailable | Class::Storage => println!("did not run: {error}"),
//!         Class::Unknown => {
//!             // Repeating the write under the same id resolves the unknown outcome.
//!             if let Some(id) = error.request_id() {
//!                 shop.put("pear", "1").request_id(id).await?;
//!             }
//!         }
//!         _ => return Err(error),
//!     },
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Keys and values are `Bytes`, which are not copied.
//!
//! The modules form layers, each of which builds on those above it in this table:
//!
//! | | |
//! |---|---|
//! | `error`, `object`, `expiry`, `check`, `route`, `retry`, `request_ids`, `tokens` | pure code, which is also built without the feature `grpc` |
//! | `access_token`, `tls`, `identity`, `resolver`, `transport` | the client's identity, and connections to single servers; one pipelined stream carries all requests for a server |
//! | `shared`, `routing` | the choice of a server for each attempt |
//! | `session`, `namespace` | request ids, and the log position that reads have seen in each shard |
//! | `calls` | the API calls, one file each |
//! | `client` | the entry point |
//! | `subscriber` | [subscriptions](subscriber), with the feature `subscriber` |
//! | `testing` | a cluster for the tests of applications, with the feature `testing` |

pub mod check;
pub mod error;
pub mod expiry;
pub mod object;
pub mod request_ids;
pub mod retry;
pub mod route;
pub mod settings;
pub mod subscriber;
#[cfg(feature = "testing")]
pub mod testing;
pub mod tokens;

pub use error::{AttemptError, Class, Error};
pub use expiry::{Expiry, ObjectWithExpiry};
pub use object::{
    Component, DeclineCause, Declined, DetailedWritten, FailedOp, Found, Level, Object, OpResult,
    Outcome, Refusal, Value, Written,
};
pub use settings::{Settings, Transport};
pub use tokens::ShardTokens;
pub use understudy_proto as proto;
pub use understudy_proto::{
    ClientId, ClusterId, LogPosition, RequestId, Sequence, SubscriberId, v1,
};

/// Aliases for names of release 558b942.
#[doc(hidden)]
pub use {error::Trouble, understudy_proto::Pair};

#[cfg(feature = "subscriber")]
pub use subscriber::{Named, Subscriber, Subscription, ValueError, ValueReader, Values, Verdict};

#[cfg(feature = "grpc")]
mod access_token;
#[cfg(feature = "grpc")]
mod atomic_file;
#[cfg(feature = "grpc")]
mod calls;
#[cfg(feature = "grpc")]
mod client;
#[cfg(feature = "grpc")]
mod idempotency;
#[cfg(feature = "grpc")]
#[doc(hidden)]
pub mod identity;
#[cfg(feature = "grpc")]
mod namespace;
#[cfg(feature = "grpc")]
mod resolver;
#[cfg(feature = "grpc")]
mod routing;
#[cfg(feature = "grpc")]
mod secret_file;
#[cfg(feature = "grpc")]
mod session;
#[cfg(feature = "grpc")]
mod shared;
#[cfg(feature = "grpc")]
pub mod tls;
#[cfg(feature = "grpc")]
mod transport;

/// For commands that make gRPC calls of their own. It is not part of the stable API.
#[cfg(feature = "grpc")]
#[doc(hidden)]
pub use transport::progress;

#[cfg(feature = "grpc")]
pub use {
    access_token::AccessToken,
    calls::backup::Parts,
    calls::cluster::Cluster,
    calls::conflicts::{
        Conflict, ConflictId, ConflictSummary, Conflicts, ConflictsPage, CurrentObject,
        CurrentObject as Standing,
    },
    calls::count::Count,
    calls::delete_batches::DeleteBatches,
    calls::lock::{AcquireLock, Lock},
    calls::mirror::{Mirror, MirrorCursor, MirrorEvent, MirrorEventKind},
    calls::modify::{Modification, Modify},
    calls::naming::{BindWhen, Naming, NamingEvent, NamingWatch},
    calls::orphans::{OrphanPages, Orphans},
    calls::outcome::{Explained, LookUp, Trace, Traces},
    calls::prefix_shards::PrefixShards,
    calls::read::{Get, Read, ReadLevel},
    calls::read_many::ReadMany,
    calls::request_log::{Follow, LogEvent},
    calls::resolve_conflict::Decision,
    calls::scan::{Page, PageWithExpiry, Scan},
    calls::subscribers::Subscribers,
    calls::transact::{Transact, Transacted, Transaction},
    calls::update::Expected,
    calls::verify::{Verified, VerifiedCopy},
    calls::watch::{Change, DetailedEvent, Event, Watch},
    calls::write::Write,
    client::Client,
    namespace::Namespace,
    session::Session,
};
