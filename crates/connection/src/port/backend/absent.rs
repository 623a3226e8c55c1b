//! The backend of a port that never has one.

use crate::port::backend::admin::ReplicaAdmin;
use crate::port::backend::{Backend, Failure};
use crate::port::outcome::BatchOutcome;
use crate::port::pause::ScriptFlags;
use futures::future::BoxFuture;
use kvorum_cluster::{ReplicaId, View};
use kvorum_keyspace::Slot;
use kvorum_replica::{Batch, Publication, ReadError};
use std::future::Ready;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// It has no values, so the compiler leaves the code for batches out of a proxy's connections.
pub enum NoReplica {}

/// Implements methods that cannot be called.
macro_rules! never_called {
    ($(fn $name:ident($($parameter:ty),*) -> $result:ty;)*) => {$(
        #[allow(refining_impl_trait, reason = "a future needs a type, even if it never exists")]
        fn $name(&self, $(_: $parameter),*) -> $result {
            match *self {}
        }
    )*};
}

impl Backend for NoReplica {
    never_called! {
        fn view() -> Arc<View>;
        fn id() -> ReplicaId;
        fn leadership_changes() -> BoxFuture<'static, ()>;
        fn read(&Batch, &mut BatchOutcome) -> Ready<Result<(), ReadError>>;
        fn read_on_follower(&Batch, Instant, &mut BatchOutcome) -> Ready<Result<(), ReadError>>;
        fn submit(Batch, Box<BatchOutcome>) -> Ready<Result<Box<BatchOutcome>, Failure>>;
        fn forward(u16, Batch, Box<BatchOutcome>) -> Ready<Result<Box<BatchOutcome>, Failure>>;
        fn publish(&Publication) -> ();
        fn publishing_lags() -> bool;
        fn is_full() -> bool;
        fn busy(u64, Duration) -> Option<&'static str>;
        fn served_waiters() -> u64;
        fn stop_waiting(u64) -> BoxFuture<'static, bool>;
        fn await_new_owner(Slot) -> BoxFuture<'static, ()>;
        fn has_data() -> bool;
        fn scripts(bool) -> Option<ScriptFlags>;
        fn dead_leaders_replaced() -> BoxFuture<'static, ()>;
        fn admin() -> &dyn ReplicaAdmin;
    }
}
