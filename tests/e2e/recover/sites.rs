//! Two sites whose object store fails. The scenarios are in `tests/transfer/scenarios/sites.py`.

use anyhow::Result;

use crate::suite::migrate::import_export::run;

#[test]
fn an_interrupted_undo_or_promotion_completes_by_itself() -> Result<()> {
    run("sites.interruptions")
}

#[test]
fn a_killed_command_has_no_later_effect_and_a_slow_one_waits() -> Result<()> {
    run("sites.abandoned_commands")
}

#[test]
fn a_rehearsal_is_harmless_and_obstacles_show_early() -> Result<()> {
    run("sites.obstacles")
}

#[test]
fn a_replica_of_the_bucket_needs_consent_and_may_be_late() -> Result<()> {
    run("sites.replica")
}

#[test]
fn an_idle_standby_lists_once_a_round() -> Result<()> {
    run("sites.idle_listings")
}

#[test]
fn both_sites_can_go_on_without_the_store() -> Result<()> {
    run("sites.overrides")
}

#[test]
fn a_successor_without_a_decision_reports_its_rival() -> Result<()> {
    run("sites.conflict")
}

#[test]
fn empty_servers_create_no_second_cluster() -> Result<()> {
    run("sites.empty_servers")
}

#[test]
fn the_runbook_replaces_a_lost_successor() -> Result<()> {
    run("sites.lost_successor")
}
