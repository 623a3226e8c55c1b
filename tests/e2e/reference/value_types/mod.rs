//! Takes a small and a large value of every type through the features that apply to all keys.
//!
//! A new type needs one row in `table.rs`, and the test fails without it.

mod copies;
mod keys;
mod sample;
mod table;

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use kvorum_keyspace::ModuleKind;
use kvorum_keyspace::value::{TYPE_NAMES, ValueRef};
use kvorum_testkit::{Cluster, Shape};

use sample::Sample;
use table::TYPES;

// A new variant does not compile here. Add it, along with its row in the table and its entry in `TYPE_NAMES`.
const _: fn(ValueRef<'_>) = |value| match value {
    ValueRef::String(_)
    | ValueRef::Hash(_)
    | ValueRef::List(_)
    | ValueRef::Set(_)
    | ValueRef::SortedSet(_)
    | ValueRef::Stream(_)
    | ValueRef::Series(_)
    | ValueRef::Module(_) => {}
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_type_works_with_every_feature() -> Result<()> {
    let tested: BTreeSet<_> = TYPES.iter().map(|kind| kind.name).collect();
    assert_eq!(tested, TYPE_NAMES.iter().copied().collect(), "every type needs a row in the table");
    for kind in ModuleKind::ALL {
        assert!(tested.contains(kind.name()), "{kind:?} needs a row in the table");
    }

    let server = Cluster::start(Shape::standalone(1, "none")).await?;
    let mut client = server.connect(1, 0).await?;
    let mut samples = Vec::new();
    for kind in TYPES {
        for is_large in [false, true] {
            let sample = Sample::record(&mut client, kind, is_large).await?;
            keys::check(&server, &sample).await.with_context(|| sample.key.clone())?;
            samples.push(sample);
        }
    }
    copies::check(&server, &samples).await
}
