//! The list of algorithms, with the scenario keys that each one supports.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Lazy,
    InSync,
    LazyPrimary,
    LazyEverywhere,
    EagerPrimary,
    EagerEverywhere,
    SharedStore,
}

/// One possible value of the key `algorithm`.
#[derive(Debug)]
pub struct Entry {
    pub name: &'static str,
    pub about: &'static str,
    /// True if an update is acknowledged only after the other replicas have it.
    pub eager: bool,
    /// True if the algorithm supports the keys `interaction` and `voting`.
    pub eager_model: bool,
    /// True if the algorithm supports the key `wait_for`.
    pub waits: bool,
    /// True if the algorithm keeps more than one replica.
    pub copies: bool,
    /// True if the simulation stores the actual objects, because it runs Understudy's real code.
    pub stores: bool,
    pub kind: Kind,
}

const LAZY: Entry = Entry {
    name: "lazy",
    about: "Understudy's mode lazy",
    eager: false,
    eager_model: false,
    waits: true,
    copies: true,
    stores: true,
    kind: Kind::Lazy,
};

/// The first one is the default.
pub static ALGORITHMS: &[Entry] = &[
    LAZY,
    Entry {
        name: "in_sync",
        about: "Understudy's mode in_sync",
        eager: true,
        waits: false,
        kind: Kind::InSync,
        ..LAZY
    },
    Entry {
        name: "lazy_primary",
        about: "a model: the primary responds, then updates the other replicas",
        stores: false,
        kind: Kind::LazyPrimary,
        ..LAZY
    },
    Entry {
        name: "lazy_everywhere",
        about: "a model: any replica takes updates and sends them on later",
        waits: false,
        stores: false,
        kind: Kind::LazyEverywhere,
        ..LAZY
    },
    Entry {
        name: "eager_primary",
        about: "a model: the primary responds once all replicas have the update",
        eager: true,
        eager_model: true,
        waits: false,
        stores: false,
        kind: Kind::EagerPrimary,
        ..LAZY
    },
    Entry {
        name: "eager_everywhere",
        about: "a model: any replica takes updates, and responds once all have them",
        eager: true,
        eager_model: true,
        waits: false,
        stores: false,
        kind: Kind::EagerEverywhere,
        ..LAZY
    },
    Entry {
        name: "shared_store",
        about: "a model: all servers use one store, and nothing is copied",
        waits: false,
        copies: false,
        stores: false,
        kind: Kind::SharedStore,
        ..LAZY
    },
];
