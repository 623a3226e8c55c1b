//! Takes a small and a large value of every type through the features that apply to all keys.
//!
//! A new type needs one row in `table.rs`, and the test fails without it.

mod copies;
mod keys;
mod sample;
mod table;

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use kvorum_keyspace::value::TYPE_NAMES;
use kvorum_testkit::{Cluster, Shape};

use sample::Sample;
use table::TYPES;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_type_works_with_every_feature() -> Result<()> {
    let tested: BTreeSet<_> = TYPES.iter().map(|kind| kind.name).collect();
    assert_eq!(tested, TYPE_NAMES.iter().copied().collect(), "every type needs a row in the table");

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
