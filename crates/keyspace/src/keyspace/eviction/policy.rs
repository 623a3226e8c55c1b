//! The settings of eviction.

use crate::Tally;

/// The values of `maxmemory-policy`. The number of a name is persisted.
pub const POLICIES: &[&str] = &[
    "volatile-lru",
    "volatile-lfu",
    "volatile-random",
    "volatile-ttl",
    "allkeys-lru",
    "allkeys-lfu",
    "allkeys-random",
    "noeviction",
    "volatile-lrm",
    "allkeys-lrm",
];

const NO_EVICTION: usize = 7;

/// Which keys go first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Order {
    /// Those that were not used for the longest time.
    Lru,
    /// Those that were not modified for the longest time.
    Lrm,
    /// Those that are used least often.
    Lfu,
    /// Any.
    Random,
    /// Those with the nearest deadline.
    Ttl,
}

/// How keys are evicted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Policy {
    /// `None` for `noeviction`.
    pub order: Option<Order>,
    /// Whether only keys with a deadline may go.
    pub is_volatile: bool,
    /// Number of keys that are looked at for each victim.
    pub samples: usize,
    /// The higher it is, the more uses raise the counter of a key by one.
    pub log_factor: u64,
    /// Minutes without a use in which the counter loses one; 0 for never.
    pub decay_minutes: u64,
}

impl Policy {
    /// The policy with this number in [`POLICIES`], and the defaults of Redis.
    pub fn numbered(number: usize) -> Policy {
        let (keys, order) = POLICIES.get(number).and_then(|name| name.split_once('-')).unwrap_or_default();
        let order = match order {
            "lru" => Some(Order::Lru),
            "lrm" => Some(Order::Lrm),
            "lfu" => Some(Order::Lfu),
            "random" => Some(Order::Random),
            "ttl" => Some(Order::Ttl),
            _ => None,
        };
        Policy { order, is_volatile: keys == "volatile", samples: 5, log_factor: 10, decay_minutes: 1 }
    }

    /// The name of its order and its keys in [`POLICIES`].
    pub fn name(&self) -> &'static str {
        let is_same = |number: &usize| Policy::numbered(*number).ranks_like(self);
        POLICIES[(0..POLICIES.len()).find(is_same).unwrap_or(NO_EVICTION)]
    }

    /// Whether both evict the same kind of keys, by scores that can be compared.
    pub(crate) fn ranks_like(&self, other: &Policy) -> bool {
        self.order == other.order && self.is_volatile == other.is_volatile
    }

    /// The counted keys that it may evict.
    #[inline]
    pub(crate) fn evictable_keys(&self, tally: Tally) -> usize {
        match self.order {
            None => 0,
            Some(_) if self.is_volatile => tally.expiring,
            Some(_) => tally.keys,
        }
    }

    /// The allocated bytes that their eviction would free.
    #[inline]
    pub(crate) fn evictable_bytes(&self, tally: Tally) -> u64 {
        match self.order {
            None => 0,
            Some(_) if self.is_volatile => tally.volatile,
            Some(_) => tally.allocated,
        }
    }

    /// Whether keys have counters of their uses.
    #[inline]
    pub(crate) fn counts_uses(&self) -> bool {
        self.order == Some(Order::Lfu)
    }
}

impl Default for Policy {
    fn default() -> Policy {
        Policy::numbered(NO_EVICTION)
    }
}
