//! `kvorum import` and `kvorum export`, with real servers of Redis. The scenarios are in `tests/transfer/scenarios/`.

use std::process::Command;

use anyhow::{Result, ensure};
use kvorum_testkit::os::binary::{self, workspace};
use kvorum_testkit::os::ports::PortBlock;

pub(crate) fn run(scenario: &str) -> Result<()> {
    let ports = PortBlock::take()?;
    let status = Command::new(binary::python()?)
        .arg(workspace().join("tests/transfer/run.py"))
        .arg(scenario)
        .env("KVORUM_BIN", binary::kvorum())
        .env("KVORUM_BASE_PORT", ports.base().to_string())
        .status()?;
    ensure!(status.success(), "the scenario {scenario} failed");
    Ok(())
}

#[test]
fn files_of_redis_and_valkey_give_equal_data() -> Result<()> {
    run("files.versions")
}

#[test]
fn padded_compressed_and_piped_files_are_read() -> Result<()> {
    run("inputs.file_forms")
}

#[test]
fn connection_strings_and_endpoints_are_addresses() -> Result<()> {
    run("inputs.addresses")
}

#[test]
fn failing_values_and_commands_are_found_first() -> Result<()> {
    run("validation.values")
}

#[test]
fn data_beyond_maxmemory_is_rejected_first() -> Result<()> {
    run("validation.memory")
}

#[test]
fn the_export_of_a_full_server_fits_it() -> Result<()> {
    run("validation.full_server")
}

#[test]
fn standalone_mode_takes_databases_and_any_command() -> Result<()> {
    run("files.databases")
}

#[test]
fn pinned_databases_are_imported_and_exported() -> Result<()> {
    run("pinned.files")
}

#[test]
fn several_live_databases_go_into_a_sharded_cluster() -> Result<()> {
    run("pinned.live")
}

#[test]
fn an_export_follows_pinned_databases() -> Result<()> {
    run("pinned.follow")
}

#[test]
fn an_aof_with_commands_across_slots_imports() -> Result<()> {
    run("files.across_slots")
}

#[test]
fn nothing_is_written_before_a_refusal() -> Result<()> {
    run("files.refusals")
}

#[test]
fn redis_loads_an_export() -> Result<()> {
    run("export.to_file")
}

#[test]
fn redis_6_loads_an_export() -> Result<()> {
    run("export.versions")
}

#[test]
fn an_export_follows_a_failover_into_a_managed_redis_6() -> Result<()> {
    run("export.rollback")
}

#[test]
fn an_export_rejects_what_the_target_cannot_hold() -> Result<()> {
    run("export.rejections")
}

#[test]
fn an_export_to_a_cluster_stays_inside_its_selection() -> Result<()> {
    run("export.cluster_selection")
}

#[test]
fn object_stores_hold_backups_and_rdb_files() -> Result<()> {
    run("stores.round_trip")
}

#[test]
fn object_stores_hold_the_log_archive() -> Result<()> {
    run("stores.log_archive")
}

#[test]
fn object_stores_connect_a_standby_and_decide_its_promotion() -> Result<()> {
    run("stores.standby")
}

#[test]
fn a_restore_into_more_shards_downloads_the_backup_once() -> Result<()> {
    run("stores.resharding_restore")
}

#[test]
fn object_store_requests_are_retried() -> Result<()> {
    run("stores.retries")
}

#[test]
fn every_azure_credential_works() -> Result<()> {
    run("stores.azure_credentials")
}

#[test]
fn a_replica_survives_kills_of_importer_and_leader() -> Result<()> {
    run("live.psync")
}

#[test]
fn a_scan_survives_kills_of_importer_and_leader() -> Result<()> {
    run("live.scan")
}

#[test]
fn lost_replies_and_late_requests_double_no_write() -> Result<()> {
    run("live.late_requests")
}

#[test]
fn writes_and_differences_prevent_the_cut_over() -> Result<()> {
    run("live.cutover")
}

#[test]
fn writes_without_notifications_prevent_the_cutover() -> Result<()> {
    run("cutover.hidden_writes")
}

#[test]
fn deletions_prevent_the_cutover_but_expirations_do_not() -> Result<()> {
    run("cutover.deletions")
}

#[test]
fn a_stale_replica_prevents_the_cutover() -> Result<()> {
    run("cutover.stale_replica")
}

#[test]
fn a_source_with_another_history_deletes_nothing() -> Result<()> {
    run("cutover.identity")
}

#[test]
fn import_mode_is_reported_and_ended() -> Result<()> {
    run("cutover.import_mode")
}

#[test]
fn redis_6_is_a_source() -> Result<()> {
    run("cutover.redis6")
}

#[test]
fn keys_of_commands_that_cannot_be_replayed_are_copied() -> Result<()> {
    run("cutover.unreplayable")
}

#[test]
fn an_import_follows_a_cluster_failover() -> Result<()> {
    run("cutover.cluster_failover")
}

#[test]
fn a_live_import_stays_inside_its_selection() -> Result<()> {
    run("cutover.selection")
}

#[test]
fn a_redis_cluster_is_a_source() -> Result<()> {
    run("live.cluster")
}

#[test]
fn both_sides_have_tls_and_users() -> Result<()> {
    run("live.secured")
}

#[test]
fn a_selection_leaves_other_keys_alone() -> Result<()> {
    run("selection.files")
}

#[test]
fn replayed_commands_stay_inside_the_selection() -> Result<()> {
    run("selection.commands")
}

#[test]
fn a_backup_brings_back_missing_keys() -> Result<()> {
    run("from_backup.keys")
}

#[test]
fn a_backup_import_checks_ttls_and_memory() -> Result<()> {
    run("from_backup.ttls_and_memory")
}

#[test]
fn a_backup_import_refills_a_full_server() -> Result<()> {
    run("from_backup.full_server")
}

#[test]
fn a_backup_import_reports_evictions_and_other_imports() -> Result<()> {
    run("from_backup.interference")
}

#[test]
fn a_backup_import_splits_large_values_and_writes_once() -> Result<()> {
    run("from_backup.large_values")
}

#[test]
fn a_backup_import_reads_object_stores_and_libraries() -> Result<()> {
    run("from_backup.locations")
}

#[test]
fn a_backup_import_keeps_compaction_rules() -> Result<()> {
    run("from_backup.series")
}

#[test]
fn a_backup_import_survives_resharding_and_a_failover() -> Result<()> {
    run("from_backup.resharding")
}

#[test]
fn a_cutover_waits_until_the_target_has_room() -> Result<()> {
    run("safeguards.grown_source")
}

#[test]
fn a_cutover_finds_unsupported_data_without_notifications() -> Result<()> {
    run("safeguards.late_unsupported_data")
}

#[test]
fn an_export_protects_the_data_of_its_target() -> Result<()> {
    run("safeguards.export_target")
}

#[test]
fn an_export_stops_after_a_shard_recovery() -> Result<()> {
    run("safeguards.recovered_source")
}

#[test]
fn imports_continue_when_server_memory_becomes_free() -> Result<()> {
    run("memory.late_room")
}

#[test]
fn a_backup_import_of_small_keys_waits_for_server_memory() -> Result<()> {
    run("memory.late_room_for_small_keys")
}

#[test]
fn a_backup_import_overflows_a_small_cache() -> Result<()> {
    run("memory.small_cache")
}

#[test]
fn reading_a_nearly_full_cache_evicts_nothing() -> Result<()> {
    run("safeguards.nearly_full_cache")
}

#[test]
fn denied_commands_and_keys_are_found_first() -> Result<()> {
    run("validation.permissions")
}

#[test]
fn a_lack_of_disk_space_is_found_first() -> Result<()> {
    run("validation.disk")
}

#[test]
fn resharding_the_target_stops_an_import() -> Result<()> {
    run("safeguards.resharded_target")
}

#[test]
fn expirations_do_not_delay_a_cutover() -> Result<()> {
    run("cutover.expirations")
}

#[test]
fn series_in_files_give_the_replies_of_the_module() -> Result<()> {
    run("series.files")
}

#[test]
fn lost_compaction_rules_are_named() -> Result<()> {
    run("series.lost_rules")
}

#[test]
fn scan_copies_series_with_their_rules() -> Result<()> {
    run("series.by_scan")
}

#[test]
fn psync_replays_series_commands() -> Result<()> {
    run("series.by_psync")
}

#[test]
fn series_are_exported_to_the_module() -> Result<()> {
    run("series.to_server")
}

#[test]
fn a_large_series_of_a_backup_keeps_its_open_bucket() -> Result<()> {
    run("series.large_backup")
}

#[test]
fn module_values_survive_files_and_backups() -> Result<()> {
    run("modules.files")
}

#[test]
fn an_aof_is_replayed_without_unsupported_module_values() -> Result<()> {
    run("modules.commands")
}

#[test]
fn psync_replays_commands_on_module_values() -> Result<()> {
    run("modules.by_psync")
}

#[test]
fn scan_copies_module_values_without_notifications() -> Result<()> {
    run("modules.by_scan")
}

#[test]
fn a_live_import_skips_unsupported_module_values() -> Result<()> {
    run("modules.skipped_live")
}

#[test]
fn module_values_are_exported_to_their_modules() -> Result<()> {
    run("modules.to_server")
}

#[test]
fn data_of_redis_8_moves_in_and_back() -> Result<()> {
    run("redis_8.round_trip")
}

#[test]
fn every_clustering_policy_of_azure_is_a_source_and_a_target() -> Result<()> {
    run("managed.policies")
}

#[test]
fn a_late_write_to_hidden_shards_is_rejected() -> Result<()> {
    run("managed.late_write")
}

#[test]
fn an_unverified_failover_needs_a_flag() -> Result<()> {
    run("managed.failover")
}

#[test]
fn a_transfer_outlives_its_token() -> Result<()> {
    run("managed.tokens")
}

#[test]
fn data_of_keydb_and_dragonfly_is_named() -> Result<()> {
    run("managed.forks")
}

#[test]
fn retention_works_in_a_protected_container() -> Result<()> {
    run("stores.protected_container")
}

#[test]
fn one_script_restores_many_slots() -> Result<()> {
    run("from_backup.few_scripts")
}

#[test]
fn a_failover_by_sentinels_just_before_the_cutover_loses_nothing() -> Result<()> {
    run("sentinel.late_failover_with_psync")
}

#[test]
fn with_sentinels_a_scan_follows_a_late_failover() -> Result<()> {
    run("sentinel.late_failover_with_scan")
}

#[test]
fn with_sentinels_an_import_follows_two_failovers() -> Result<()> {
    run("sentinel.crashes")
}

#[test]
fn with_sentinels_an_import_leaves_a_master_that_hangs() -> Result<()> {
    run("sentinel.frozen_master")
}

#[test]
fn with_sentinels_an_import_survives_a_crash_during_the_snapshot() -> Result<()> {
    run("sentinel.crash_during_the_snapshot")
}

#[test]
fn with_sentinels_each_mistake_names_its_remedy() -> Result<()> {
    run("sentinel.names_and_passwords")
}

#[test]
fn a_master_that_was_replaced_never_matches() -> Result<()> {
    run("sentinel.replaced_master")
}
