//! Progress, `--server`, failover and `top`. The scenarios are in `tests/transfer/scenarios/command_line.py`.

use anyhow::Result;

use crate::suite::migrate::import_export::run;

#[test]
fn long_commands_draw_bars_on_a_terminal_and_are_logged_readably() -> Result<()> {
    run("command_line.bars")
}

#[test]
fn any_address_leads_to_its_server() -> Result<()> {
    run("command_line.addresses")
}

#[test]
fn any_address_works_with_passwords_and_tls() -> Result<()> {
    run("command_line.secured_addresses")
}

#[test]
fn an_address_never_leads_to_another_cluster_on_its_host() -> Result<()> {
    run("command_line.neighbours")
}

#[test]
fn top_status_and_a_migration_outlive_their_server() -> Result<()> {
    run("command_line.failover")
}

#[test]
fn a_backup_outlives_its_server() -> Result<()> {
    run("command_line.backup_failover")
}

#[test]
fn top_scrolls_through_thirty_shards() -> Result<()> {
    run("command_line.top_scrolls")
}

#[test]
fn a_small_load_sample_needs_confirmation_only_on_a_terminal() -> Result<()> {
    run("command_line.small_sample")
}

#[test]
fn dev_signals_no_process_from_a_wrong_pid_file() -> Result<()> {
    run("command_line.wrong_pid_file")
}
