//! The heap of this process, as defragmentation sees it.

use kvorum_config::KernelMemory;
use kvorum_node::{Heap, HeapUsage};
use parking_lot::Mutex;
use std::sync::Arc;

/// The heap; `None` if the process has another global allocator.
pub fn process_heap() -> Option<Arc<dyn Heap>> {
    kvorum_allocator::page_utilization(&*Box::new(0_u8)).map(|_| Arc::new(ProcessHeap::default()) as _)
}

#[derive(Debug, Default)]
struct ProcessHeap(Mutex<KernelMemory>);

impl Heap for ProcessHeap {
    fn usage(&self) -> HeapUsage {
        let live_bytes = kvorum_connection::limits::memory::process::allocated_bytes();
        let free_bytes = kvorum_platform::memory::usage().anonymous_bytes.saturating_sub(live_bytes);
        let mut kernel = self.0.lock();
        kernel.refresh();
        HeapUsage { live_bytes, free_bytes, spare_bytes: kernel.spare }
    }

    fn is_sparse(&self, value: &dyn Sync) -> bool {
        kvorum_allocator::is_sparse(value)
    }

    fn release(&self) {
        kvorum_allocator::release();
    }
}
