//! The client of Understudy: it fails over by itself, and every update runs once.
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
//! // A write bears a request id of the session, and is sent again under it until its deadline: at the primary, at the
//! // next cached copies in their order, then wherever the managers say. It runs once.
//! let written = shop.put("apple", "3 baskets").await?;
//! println!("{} at {} (again: {})", written.request_id, written.pair, written.duplicate);
//!
//! // Reads choose how fresh they are.
//! let apple = shop.get("apple").level(ReadLevel::Session).await?;
//!
//! // All or nothing inside a shard; a tag in braces keeps keys in one shard. A condition that does not hold is an
//! // outcome, no error.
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
//! // Three things can go wrong, and they stay apart: the request, the servers, the stores. The fourth is not to know.
//! let write = shop.put("pear", "1");
//! match write.await {
//!     Ok(written) => println!("durable: {:?}, {} more copies", written.level, written.copies_durable),
//!     Err(error) => match error.class() {
//!         Class::Invalid | Class::NotFound | Class::Refused => println!("will never work: {error}"),
//!         Class::Unavailable | Class::Storage => println!("did not run: {error}"),
//!         Class::Unknown => {
//!             // The same content under the same id settles it.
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
//! Each of these stands on those before it:
//!
//! | | |
//! |---|---|
//! | `error`, `object`, `check`, `route`, `retry`, `request_ids`, `tokens` | pure, and also built without the feature `grpc` |
//! | `access_token`, `tls`, `identity`, `transport` | who the client is, and connections to single servers; a pipelined stream carries all requests that wait for one |
//! | `shared`, `routing` | whom to ask, and what next |
//! | `session`, `namespace` | request ids, and how far reads have seen each shard |
//! | `calls` | what is asked, a file each |
//! | `client` | the entry |
//! | `subscriber` | [subscriptions](subscriber), with the feature `subscriber` |

pub mod check;
pub mod error;
pub mod object;
pub mod request_ids;
pub mod retry;
pub mod route;
pub mod settings;
pub mod subscriber;
pub mod tokens;

pub use error::{AttemptError, Class, Error};
pub use object::{
    Component, DeclineCause, Declined, FailedOp, Found, Level, Object, OpResult, Outcome, Refusal,
    Value, Written,
};
pub use settings::{Settings, Transport};
pub use tokens::ShardTokens;
pub use understudy_proto as proto;
pub use understudy_proto::{
    ClientId, ClusterId, LogPosition, RequestId, Sequence, SubscriberId, v1,
};

/// Names of the first release.
#[doc(hidden)]
pub use {error::Trouble, understudy_proto::Pair};

#[cfg(feature = "subscriber")]
pub use subscriber::{Named, Subscriber, Subscription, ValueError, ValueReader, Values, Verdict};

#[cfg(feature = "grpc")]
mod access_token;
#[cfg(feature = "grpc")]
mod calls;
#[cfg(feature = "grpc")]
mod client;
#[cfg(feature = "grpc")]
#[doc(hidden)]
pub mod identity;
#[cfg(feature = "grpc")]
mod namespace;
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
#[cfg(feature = "grpc")]
mod whole_file;

/// For commands that make gRPC calls of their own. It is not part of the stable API.
#[cfg(feature = "grpc")]
#[doc(hidden)]
pub use transport::progress;

#[cfg(feature = "grpc")]
pub use {
    access_token::AccessToken,
    calls::backup::Parts,
    calls::cluster::Cluster,
    calls::conflicts::{Conflict, ConflictId, ConflictSummary, Conflicts, ConflictsPage, Standing},
    calls::decision::Decision,
    calls::delete_batches::DeleteBatches,
    calls::naming::{BindWhen, Naming, NamingEvent, NamingWatch},
    calls::orphans::{OrphanPages, Orphans},
    calls::outcome::{Explained, LookUp, Trace, Traces},
    calls::read::{Get, Read, ReadLevel},
    calls::request_log::{Follow, LogEvent},
    calls::scan::{Page, Scan},
    calls::subscribers::Subscribers,
    calls::update::Expected,
    calls::verify::{Verified, VerifiedCopy},
    calls::watch::{Change, Event, Watch},
    calls::write::Write,
    client::Client,
    namespace::Namespace,
    session::Session,
};
