//! What commands did at feature levels 1 and 2, as far as their logs depend on it. No cluster serves clients at these
//! levels, so only the replay of such a log gets here.
//!
//! Contract: all of it is frozen, and the corpus guards it. So is `access::undo`, which only [`script`] starts.

pub(super) mod help_1;
pub(super) mod help_2;
pub(super) mod script;
