//! The random decay of a counter that other items collide with.
//!
//! Each collision decrements a count of `c` with probability `base^c`. Instead of one trial per collision, the number of collisions until
//! the next decrement is drawn from the geometric distribution. The outcome has the same distribution, but its cost does not grow with the
//! increment: at the default base of 0.9 it takes at most 210 draws.

/// A probability below 2 to the power of this counts as zero.
const NEGLIGIBLE_LOG2: f64 = -32.0;
/// The work of one draw: a power and two logarithms.
const DRAW_STEPS: u64 = 64;

#[derive(Clone, Copy, Debug)]
pub(super) struct Decay {
    base: f64,
    /// The highest count that decays at random. It is 0 for a base of 1, where decay is certain.
    max_count: u32,
}

impl Decay {
    /// `None` unless the base is above 0 and at most 1.
    pub(super) fn new(base: f64) -> Option<Decay> {
        let max_count = if base < 1.0 { (NEGLIGIBLE_LOG2 / libm::log2(base)) as u32 } else { 0 };
        (base > 0.0 && base <= 1.0).then_some(Decay { base, max_count })
    }

    pub(super) fn base(self) -> f64 {
        self.base
    }

    /// The most work that this many collisions take.
    pub(super) fn steps(self, collisions: u32) -> u64 {
        u64::from(collisions.min(self.max_count)) * DRAW_STEPS
    }

    /// Decays a positive count. If it reaches zero, returns the new owner's count: the collision that emptied it, and all later ones.
    pub(super) fn collide(
        self,
        count: &mut u32,
        mut collisions: u32,
        random: &mut dyn FnMut() -> u64,
    ) -> Option<u32> {
        if self.base == 1.0 {
            let decrements = collisions.min(*count);
            *count -= decrements;
            collisions -= decrements;
        }
        while collisions > 0 && (1..=self.max_count).contains(count) {
            let probability = libm::pow(self.base, f64::from(*count));
            let uniform = (random() >> 11) as f64 / (1_u64 << 53) as f64;
            let misses = match collisions {
                _ if uniform < probability => 0,
                1 => return None,
                _ => (libm::log1p(-uniform) / libm::log1p(-probability)) as u32,
            };
            collisions = (collisions - 1).checked_sub(misses)?;
            *count -= 1;
        }
        (*count == 0).then(|| collisions + 1)
    }
}
