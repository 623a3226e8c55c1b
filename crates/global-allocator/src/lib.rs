//! Installs [`kvorum_allocator::Allocator`] in the binary that links this crate.
//!
//! The allocation entry points are compiled where the allocator is installed. That cannot be the server crate, which
//! the `quick` profile does not optimise, or `kvorum-allocator`, because tests link it with allocators of their own.

#[global_allocator]
static ALLOCATOR: kvorum_allocator::Allocator = kvorum_allocator::Allocator;
