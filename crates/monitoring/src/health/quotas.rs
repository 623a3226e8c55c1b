//! Databases whose protected keys have reached their quota, or soon will. Pure.

use super::kind::ProblemKind;
use super::memory::{config_set, raised};
use super::overview::ServerRow;
use super::problems::{Found, Level, found, remedy};
use crate::samples::databases::DatabaseSize;
use kvorum_config::MIB;

pub(crate) fn problems(databases: &[DatabaseSize], servers: &[ServerRow]) -> Vec<Found> {
    let problem = |database: &DatabaseSize| {
        let DatabaseSize { db, most_protected_bytes: bytes, .. } = *database;
        let quota = database.quota.filter(|quota| bytes >= quota - quota / 10)?;
        let (kind, level, title, means) = if bytes > quota {
            (
                ProblemKind::DatabaseFull,
                Level::Bad,
                format!("Database {db} has reached its quota"),
                "Writes that can add data to it fail with OOM. Reads, deletes and other databases still work.",
            )
        } else {
            (
                ProblemKind::DatabaseMemoryLow,
                Level::Risk,
                format!("Database {db} is near its quota"),
                "Keys that cannot be evicted use at least 90% of it. At the quota, its writes fail with OOM.",
            )
        };
        let setting = format!("database-maxmemory {}", with_quota(databases, db, raised(quota.max(bytes))));
        let command = servers.iter().find(|server| server.up).map(|server| config_set(server, &setting));
        let remedies = vec![remedy("Raise the quota:", command), remedy("Or delete some of its keys.", None)];
        Some(found(kind, level, title, None, means, remedies))
    };
    databases.iter().filter_map(problem).collect()
}

/// The setting with another quota for one database. It replaces the whole list, so it has to repeat the others.
fn with_quota(databases: &[DatabaseSize], db: u16, bytes: u64) -> String {
    let pair = |database: &DatabaseSize| {
        let quota = if database.db == db { bytes.next_multiple_of(MIB) } else { database.quota? };
        let size = if quota.is_multiple_of(MIB) { format!("{}mb", quota / MIB) } else { quota.to_string() };
        Some(format!("{}={size}", database.db))
    };
    databases.iter().filter_map(pair).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn database(db: u16, protected_mib: u64, quota: Option<u64>) -> DatabaseSize {
        DatabaseSize {
            db,
            bytes: 200 * MIB,
            most_protected_bytes: protected_mib * MIB,
            quota,
            ..Default::default()
        }
    }

    #[test]
    fn only_protected_bytes_bring_a_database_near_its_quota() {
        for (protected_mib, level) in
            [(0, None), (89, None), (90, Some(Level::Risk)), (101, Some(Level::Bad))]
        {
            let found = problems(&[database(1, protected_mib, Some(100 * MIB)), database(2, 200, None)], &[]);
            assert_eq!(Vec::from_iter(found.iter().map(|(problem, _)| problem.level)), Vec::from_iter(level));
        }
    }

    #[test]
    fn the_remedy_keeps_the_other_quotas() {
        let databases = [database(0, 0, Some(1000)), database(1, 95, Some(100 * MIB)), database(2, 0, None)];
        assert_eq!(with_quota(&databases, 1, 150 * MIB), "0=1000,1=150mb");
    }
}
