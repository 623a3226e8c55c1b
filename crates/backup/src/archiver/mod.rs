//! Writes the [log archive](crate::archive).
//!
//! ```text
//! meta leader:   sampler ─ marks ─▶ coordinator ─ marks, bases, gaps, cursor ─▶ store
//!                schedule ─ bases ─▶     │ "upload after this entry", "keep your log from here"
//! every server:                      uploader ─ segments ─▶ store
//! ```
//!
//! Contract:
//! - a mark or a base is stored only after all entries up to it;
//! - within a history, each entry follows its predecessor in the log of some replica. When no replica can
//!   continue, the history ends with a gap, and the next one asks for a backup;
//! - no write waits for the store.

mod bases;
mod coordinator;
mod cursor;
mod marks;
mod progress;
mod protocol;
mod sampler;
mod segments;
mod sources;
mod uploader;
mod workers;

pub(crate) use bases::BaseBackups;
pub(crate) use cursor::Cursor;

use coordinator::Coordinator;
use kvorum_cluster::FeatureLevel;
use kvorum_node::Node;
use parking_lot::Mutex;
use progress::Progress;
use sampler::Sampler;
use std::time::Duration;
use tokio::time::sleep;
use workers::StoreWorkers;

/// How often a server checks whether it leads the meta group.
const LEADERSHIP_POLL: Duration = Duration::from_millis(250);

/// Archives the log in the store at `location`, until it is dropped.
pub(crate) async fn run(node: &Node, location: &str, bases: &BaseBackups) {
    tokio::join!(uploader::serve(node, location), coordinate_while_leading(node, location, bases));
}

async fn coordinate_while_leading(node: &Node, location: &str, bases: &BaseBackups) {
    // With one thread, the writes of successive leaderships stay in order.
    let store = StoreWorkers::start(location, &node.config().dir, 1);
    loop {
        sleep(LEADERSHIP_POLL).await;
        let Some(view) =
            node.view().filter(|view| view.topology.level.is_served() && node.leads_meta_group())
        else {
            continue;
        };
        let sampler = Sampler::new(node, bases);
        let progress = Mutex::new(Progress::default());
        let coordinator = Coordinator {
            node,
            store: &store,
            sampler: &sampler,
            bases,
            progress: &progress,
            cluster_id: view.topology.cluster_id.clone(),
        };
        tokio::select! {
            () = sampler.run() => {}
            () = coordinator.run() => {}
            () = progress::announce(node, &progress, &sampler, bases) => {}
            () = leadership_lost(node) => {}
        }
        bases.reset();
    }
}

async fn leadership_lost(node: &Node) {
    while node.leads_meta_group() {
        sleep(LEADERSHIP_POLL).await;
    }
}
