//! The table of one slot: a tree of hash bits over [segments](segment::Segment).
//!
//! A small slot is a single segment. A larger one is a branch: a directory of up to 256 entries, indexed by up to 8 bits of the hash. Its
//! children are segments or, below full directories, branches again. A full segment is split by the next bit, and two small neighbours are
//! joined, so growing and shrinking never change more than a segment and a directory. All nodes are reference-counted and copied when they
//! are shared. Cloning a table therefore clones its root, and a write to one of two clones copies only the segments that it changes.
//!
//! A table can be walked in hash order from any hash on, so SCAN cursors stay valid while the table grows.

mod access;
mod chunks;
mod part;
mod prefetch;
mod segment;

use crate::value::{Big, Encoding};
pub use access::AccessClock;
use kvorum_value::{DefragStep, Defragment, defragment_fields};
pub(crate) use part::Part;
pub(crate) use prefetch::Intent;
pub use segment::Record;
pub(crate) use segment::{KeyTimes, NewRecord, ValueMut, allocated};
use segment::{MAX_RECORDS, Segment};
use siphasher::sip::SipHasher13;
use std::ops::ControlFlow;
use triomphe::Arc;

/// The hash of keys: SipHash-1-3 under the cluster's secret seed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hash(SipHasher13);

impl Hash {
    pub(crate) fn new(seed: &[u8; 16]) -> Hash {
        Hash(SipHasher13::new_with_key(seed))
    }

    pub(crate) fn seed(&self) -> [u8; 16] {
        self.0.key()
    }

    pub(crate) fn of(&self, key: &[u8]) -> u64 {
        self.0.hash(key)
    }
}

/// The keys of one slot.
#[derive(Clone, Default, Debug)]
pub(crate) struct Table {
    root: Node,
}

#[derive(Clone, Default, Debug)]
enum Node {
    #[default]
    Empty,
    Leaf(Arc<Segment>),
    Branch(Arc<Branch>),
}

/// An existing key that is about to change.
pub(crate) struct Entry<'a> {
    segment: &'a mut Segment,
    cell: usize,
}

impl Entry<'_> {
    /// The form, the deadline and the value. Counts as a use of the key.
    #[inline]
    pub(crate) fn open(&mut self, now_ms: u64) -> (Encoding, Option<u64>, ValueMut<'_>) {
        self.segment.open(self.cell, now_ms)
    }

    pub(crate) fn record(&self) -> Record<'_> {
        self.segment.record(self.cell)
    }

    /// See [`Segment::overwrite`].
    #[inline]
    pub(crate) fn overwrite(&mut self, record: &NewRecord<'_>) -> bool {
        self.segment.overwrite(self.cell, record)
    }

    /// Gives the key another record.
    pub(crate) fn replace(self, record: NewRecord<'_>) {
        self.segment.replace(self.cell, record);
    }

    /// Gives the key another form, sequence and deadline.
    pub(crate) fn retime(self, form: Encoding, timing: KeyTimes) {
        self.segment.retime(self.cell, form, timing);
    }

    /// Gives the key another form and sequence, after its value was changed in place.
    #[inline]
    pub(crate) fn stamp(self, form: Encoding, sequence: u64) {
        self.segment.stamp(self.cell, form, sequence);
    }
}

/// A key of a sample. Its record is read only on demand.
#[derive(Clone, Copy)]
pub(crate) struct Sample<'a> {
    segment: &'a Segment,
    cell: usize,
}

impl<'a> Sample<'a> {
    pub(crate) fn used(self) -> &'a AccessClock {
        self.segment.used(self.cell)
    }

    pub(crate) fn key(self) -> &'a [u8] {
        self.segment.key(self.cell)
    }

    pub(crate) fn record(self) -> Record<'a> {
        self.segment.record(self.cell)
    }

    pub(crate) fn prefetch(self) {
        self.segment.prefetch_record(self.cell);
    }
}

/// Bits of the hash that one branch consumes.
const BRANCH_BITS: u32 = 8;

/// A segment below this many bits is never split: keys that share so many bits have equal hashes.
const MAX_BITS: u32 = 56;

/// Two neighbours are joined when they have at most this many records together.
const JOIN_RECORDS: usize = MAX_RECORDS / 2;

#[derive(Clone, Default, Debug)]
struct Branch {
    /// The directory has `1 << bits` entries.
    bits: u32,
    /// The child for each value of the next `bits` bits.
    directory: Vec<u8>,
    children: Vec<Child>,
}

#[derive(Clone, Debug)]
struct Child {
    /// Number of the branch's bits that all keys of this child share; 8 when the child is a branch.
    depth: u32,
    node: Node,
}

impl Table {
    pub(crate) fn get(&self, key: &[u8], hash: u64) -> Option<Record<'_>> {
        let segment = self.segment(hash)?;
        segment.find(key, hash).map(|cell| segment.record(cell))
    }

    /// A key with this hash that is due then: it expires, or a part of its value does.
    pub(crate) fn key_due(&self, keys: &Hash, hash: u64, deadline_ms: u64) -> Option<&[u8]> {
        let segment = self.segment(hash)?;
        segment
            .candidates(hash)
            .filter(|&cell| segment.record(cell).next_due() == Some(deadline_ms))
            .map(|cell| segment.key(cell))
            .find(|key| keys.of(key) == hash)
    }

    /// The keys with this hash. There is hardly ever more than one.
    pub(crate) fn with_hash<'a>(
        &'a self,
        keys: &'a Hash,
        hash: u64,
    ) -> impl Iterator<Item = (&'a [u8], Record<'a>)> {
        let cells = self
            .segment(hash)
            .into_iter()
            .flat_map(move |segment| segment.candidates(hash).map(move |cell| Sample { segment, cell }));
        cells
            .filter(move |sample| keys.of(sample.key()) == hash)
            .map(|sample| (sample.key(), sample.record()))
    }

    /// The keys of a table of at most `count` keys, from the one with this rank on. Of a larger table, `count` keys of a random segment. They are
    /// spread over it, because its neighbours have the same age.
    pub(crate) fn run(&self, rank: usize, count: usize, random: u64) -> impl Iterator<Item = Sample<'_>> {
        let is_small = self.root.len().is_some_and(|len| len <= count);
        self.segment(random).into_iter().flat_map(move |segment| {
            let (len, start) = (segment.len(), (random % MAX_RECORDS.pow(2) as u64) as usize);
            let taken = count.min(len);
            let cell = move |n| if is_small { n } else { (start + n * len / taken) % len };
            (if is_small { rank } else { 0 }..taken).map(move |n| Sample { segment, cell: cell(n) })
        })
    }

    /// Prefetches what [`run`](Self::run) reads with this random number. Step 1 needs the memory of step 0.
    pub(crate) fn prefetch_run(&self, random: u64, step: usize) {
        match self.segment(random) {
            Some(segment) if step == 0 => segment.prefetch_head(),
            Some(segment) => segment.prefetch_end(),
            None => {}
        }
    }

    /// Adds a key that does not exist yet.
    pub(crate) fn insert(&mut self, keys: &Hash, key: &[u8], hash: u64, record: NewRecord<'_>) {
        let mut segment = self.root.segment_mut(keys, hash, 0, false);
        if segment.is_full() {
            segment = self.root.segment_mut(keys, hash, 0, true);
        }
        segment.insert(key, hash, record);
    }

    /// The entry of an existing key, found once for several steps of a change.
    pub(crate) fn entry(&mut self, keys: &Hash, key: &[u8], hash: u64) -> Option<Entry<'_>> {
        if let Node::Empty = self.root {
            return None;
        }
        let segment = self.root.segment_mut(keys, hash, 0, false);
        segment.find(key, hash).map(|cell| Entry { segment, cell })
    }

    /// The value of a key when it is a big one.
    pub(crate) fn big(&self, key: &[u8], hash: u64) -> Option<Big> {
        let segment = self.segment(hash)?;
        segment.big_value(segment.find(key, hash)?).cloned()
    }

    /// A random key and its record. The number selects a segment, and a key in it with equal chance. Segments hold similar numbers of keys.
    /// `None` when the number selects an empty place.
    pub(crate) fn random(&self, number: u64) -> Option<(&[u8], Record<'_>)> {
        let segment = self.segment(number)?;
        let cell = usize::try_from(number.checked_rem(segment.len() as u64)?).ok()?;
        Some((segment.key(cell), segment.record(cell)))
    }

    /// Removes an existing key.
    pub(crate) fn remove(&mut self, keys: &Hash, key: &[u8], hash: u64) {
        let segment = self.root.segment_mut(keys, hash, 0, false);
        let cell = segment.find(key, hash).expect("the caller has seen the key");
        segment.remove(cell);
        if segment.len() < JOIN_RECORDS / 2 {
            self.root.shrink(hash, 0);
        }
    }

    /// Calls `visit` with the hash, key and record of each key whose hash is `from` or more, until it returns false. The order is that of
    /// hashes, and of keys where hashes are equal. Returns false when `visit` did.
    pub(crate) fn visit(
        &self,
        keys: &Hash,
        from: u64,
        visit: &mut dyn FnMut(u64, &[u8], Record<'_>) -> bool,
    ) -> bool {
        self.root.visit(0, 0, from, &mut |segment| segment.visit(keys, from, &|_| true, visit))
    }

    /// Like [`visit`](Self::visit), for all keys that `is_wanted` accepts.
    pub(crate) fn visit_matches(
        &self,
        keys: &Hash,
        is_wanted: &impl Fn(&[u8]) -> bool,
        visit: &mut dyn FnMut(u64, &[u8], Record<'_>) -> bool,
    ) {
        self.root.visit(0, 0, 0, &mut |segment| segment.visit(keys, 0, is_wanted, visit));
    }

    fn segment(&self, hash: u64) -> Option<&Segment> {
        let mut node = &self.root;
        let mut used = 0;
        loop {
            match node {
                Node::Empty => return None,
                Node::Leaf(segment) => return Some(segment),
                Node::Branch(branch) => {
                    node = &branch.children[branch.child_of(hash, used)].node;
                    used += BRANCH_BITS;
                }
            }
        }
    }
}

impl Node {
    fn is_full(&self) -> bool {
        matches!(self, Node::Leaf(segment) if segment.is_full())
    }

    /// Number of records; `None` for a branch, which is never small.
    fn len(&self) -> Option<usize> {
        match self {
            Node::Empty => Some(0),
            Node::Leaf(segment) => Some(segment.len()),
            Node::Branch(_) => None,
        }
    }

    /// The segment for a hash, copied first when it is shared. With `room`, full segments on the way are split.
    fn segment_mut(&mut self, keys: &Hash, hash: u64, used: u32, room: bool) -> &mut Segment {
        if let Node::Empty = self {
            *self = Node::Leaf(Arc::default());
        }
        if room && self.is_full() && used < MAX_BITS {
            let whole = Child { depth: 0, node: std::mem::take(self) };
            *self = Node::Branch(Arc::new(Branch { bits: 0, directory: vec![0], children: vec![whole] }));
        }
        match self {
            Node::Empty => unreachable!("made a leaf above"),
            Node::Leaf(segment) => Arc::make_mut(segment),
            Node::Branch(branch) => {
                let branch = Arc::make_mut(branch);
                let mut child = branch.child_of(hash, used);
                while room
                    && branch.children[child].node.is_full()
                    && branch.children[child].depth < BRANCH_BITS
                {
                    branch.split(keys, child, used);
                    child = branch.child_of(hash, used);
                }
                branch.children[child].node.segment_mut(keys, hash, used + BRANCH_BITS, room)
            }
        }
    }

    /// Joins small neighbours on the path of a hash, and drops empty nodes.
    fn shrink(&mut self, hash: u64, used: u32) {
        match self {
            Node::Empty => {}
            Node::Leaf(segment) => {
                if segment.len() == 0 {
                    *self = Node::Empty;
                }
            }
            Node::Branch(branch) => {
                let branch = Arc::make_mut(branch);
                let child = branch.child_of(hash, used);
                branch.children[child].node.shrink(hash, used + BRANCH_BITS);
                while branch.join(branch.child_of(hash, used), hash, used) {}
                if let [Child { depth: 0, node }] = branch.children.as_mut_slice() {
                    *self = std::mem::take(node);
                }
            }
        }
    }

    /// Visits the segments that may have hashes from `from` on. `prefix` is the lowest hash that this node can hold; all its keys share their
    /// first `used` bits.
    fn visit(&self, prefix: u64, used: u32, from: u64, visit: &mut dyn FnMut(&Segment) -> bool) -> bool {
        let last = prefix | u64::MAX.checked_shr(used).unwrap_or(0);
        if last < from {
            return true;
        }
        match self {
            Node::Empty => true,
            Node::Leaf(segment) => visit(segment),
            Node::Branch(branch) => {
                let mut entry = 0;
                while entry < branch.directory.len() {
                    let child = &branch.children[usize::from(branch.directory[entry])];
                    let below =
                        prefix | (entry as u64).checked_shl(u64::BITS - used - branch.bits).unwrap_or(0);
                    if !child.node.visit(below, used + child.depth, from, visit) {
                        return false;
                    }
                    entry += 1 << (branch.bits - child.depth);
                }
                true
            }
        }
    }
}

impl Branch {
    fn child_of(&self, hash: u64, used: u32) -> usize {
        usize::from(self.directory[self.entry_of(hash, used)])
    }

    fn entry_of(&self, hash: u64, used: u32) -> usize {
        (hash << used).checked_shr(u64::BITS - self.bits).unwrap_or(0) as usize
    }

    /// Splits a child that is a segment by the next bit.
    fn split(&mut self, keys: &Hash, child: usize, used: u32) {
        let depth = self.children[child].depth;
        let Node::Leaf(segment) = &self.children[child].node else {
            unreachable!("only segments are full");
        };
        let (zeros, ones) = segment.split(keys, used + depth);
        if depth == self.bits {
            self.directory = self.directory.iter().flat_map(|&child| [child, child]).collect();
            self.bits += 1;
        }
        let leaf = |segment: Segment| {
            let node = if segment.len() == 0 { Node::Empty } else { Node::Leaf(Arc::new(segment)) };
            Child { depth: depth + 1, node }
        };
        self.children[child] = leaf(zeros);
        self.children.push(leaf(ones));
        let new = index(self.children.len() - 1);
        let bit = self.bits - 1 - depth;
        for (entry, to) in self.directory.iter_mut().enumerate() {
            if usize::from(*to) == child && entry >> bit & 1 == 1 {
                *to = new;
            }
        }
    }

    /// Joins a child and its neighbour when both are small. Returns whether it did.
    fn join(&mut self, child: usize, hash: u64, used: u32) -> bool {
        let depth = self.children[child].depth;
        if depth == 0 {
            return false;
        }
        let neighbour = usize::from(self.directory[self.entry_of(hash, used) ^ 1 << (self.bits - depth)]);
        let (Some(here), Some(there)) =
            (self.children[child].node.len(), self.children[neighbour].node.len())
        else {
            return false;
        };
        if self.children[neighbour].depth != depth || here + there > JOIN_RECORDS {
            return false;
        }
        let absorbed = std::mem::take(&mut self.children[neighbour].node);
        let kept = &mut self.children[child];
        kept.depth -= 1;
        match (&mut kept.node, absorbed) {
            (_, Node::Empty) => {}
            (Node::Leaf(segment), Node::Leaf(other)) => Arc::make_mut(segment).absorb(&other),
            (node, other) => *node = other,
        }
        // The last child takes the number that became free.
        let last = self.children.len() - 1;
        self.children.swap_remove(neighbour);
        for to in &mut self.directory {
            if usize::from(*to) == neighbour {
                *to = index(child);
            }
        }
        for to in &mut self.directory {
            if usize::from(*to) == last {
                *to = index(neighbour);
            }
        }
        while self.bits > 0 && self.children.iter().all(|child| child.depth < self.bits) {
            self.directory = self.directory.iter().copied().step_by(2).collect();
            self.bits -= 1;
        }
        true
    }
}

fn index(child: usize) -> u8 {
    u8::try_from(child).expect("a branch has at most 256 children")
}

defragment_fields!(Table: root);
defragment_fields!(Branch: directory, children);
defragment_fields!(Child: node);

impl Defragment for Node {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        match self {
            Node::Empty => ControlFlow::Continue(()),
            Node::Leaf(segment) => segment.defragment(step),
            Node::Branch(branch) => branch.defragment(step),
        }
    }
}
