//! Keeps `--by load` from migrating slots unnoticed on the evidence of a few commands.
//!
//! Only a user at a terminal is asked. Scripts get a warning, and go on.

use anyhow::Result;
use kvorum_node::{Reshard, ReshardPlan};

/// Below this rate, the two-second sample leaves most slots without a command.
const MIN_COMMANDS_PER_SECOND: u64 = 1000;

/// The warning for a plan by load that migrates slots although its sample is small.
pub(super) fn warning(plan: &ReshardPlan) -> Option<String> {
    let rate: u64 = plan.loads.values().map(|load| load.commands).sum();
    let slots: usize = plan.moves.iter().map(|planned| planned.transfer.slots.len()).sum();
    (slots > 0 && rate < MIN_COMMANDS_PER_SECOND).then(|| {
        format!(
            "kvorum: warning: this plan migrates {slots} slots based on a two-second sample of only {rate} \
             commands/s; measure under typical load, or use --by bytes"
        )
    })
}

/// Asks the user. Returns a request for exactly this plan, because another sample would give another one.
pub(super) fn confirm(plan: &ReshardPlan, warning: &str) -> Result<Reshard> {
    super::prompt::confirm(&format!("{warning}\nMigrate anyway?"))?;
    let transfers =
        plan.moves.iter().map(|planned| (planned.transfer.slots.clone(), planned.transfer.target));
    Ok(Reshard::MoveSlots(transfers.collect()))
}
