//! Logins and changes to users, without a cluster.

use super::*;
use crate::acl::tests::{split, user};
use crate::process::COMMAND_SET;
use crate::testing::port;
use std::time::Duration;

#[test]
fn a_login_by_an_old_password_ends_when_it_came_after_the_change() {
    let (port, address) = (port(), "127.0.0.1:1".parse().unwrap());
    let users = &port.server.users;
    let follow = |rules: &str, credentials_ms| {
        let stored = kvorum_cluster::StoredUser { credentials_ms, ..user(rules).stored() };
        assert!(users.follow(&[("ann".to_owned(), stored.clone()), ("default".to_owned(), stored)].into()));
        port.clients.all().iter().for_each(|client| login::review(users, client));
    };
    let [open, ann] = [(); 2].map(|()| port.clients.enter(address, address, 0));
    assert!(login::begin(users, &open));
    follow("on >old +@all", u64::MAX);
    assert!(login::log_in(users, &ann, b"ann", Some(b"old")));
    follow("on >new +@all", u64::MAX);
    assert!(!open.is_killed() && !ann.is_killed());
    follow("on >old >new +@all", 1);
    assert!(open.is_killed() && !ann.is_killed());
    follow("on >new +@all", 2);
    assert!(ann.is_killed());
}

#[tokio::test(start_paused = true)]
async fn failed_logins_of_an_address_get_slower_and_are_forgotten() {
    let port = port();
    let fail = |last: u8| {
        login::fail(&port.server.users, (b"ann", b"AUTH"), [192, 0, 2, last].into(), String::new())
            .as_millis()
    };
    let pauses: Vec<_> = (0..30).map(|_| fail(1)).collect();
    assert_eq!((&pauses[3..7], pauses[29], fail(2)), (&[0, 0, 50, 100][..], 1000, 0));
    tokio::time::advance(Duration::from_secs(60)).await;
    assert_eq!(fail(1), 0);
}

#[tokio::test]
async fn a_change_ends_when_the_deletion_of_its_author_came_first() {
    let port = port();
    let ann = user("on nopass +@all").stored();
    port.server.users.follow(&[("ann".to_owned(), ann.clone())].into());
    let address = "127.0.0.1:1".parse().unwrap();
    let client = port.clients.enter(address, address, 0);
    assert!(login::log_in(&port.server.users, &client, b"ann", None));
    let users = Arc::clone(&port.server.users);
    let store: change::UserStore = Box::new(move |changes| {
        assert_eq!(changes["ann"].from.as_ref(), Some(&ann), "the entry depends on its author");
        users.follow(&StoredUsers::new());
        Box::pin(async { Err(kvorum_replica::UsersError::Outdated) })
    });
    let args = split("ACL SETUSER bob");
    let author = Author::new(&client, COMMAND_SET.acl.find(b"acl|setuser").unwrap(), &args);
    let edit = |users: &mut UserMap, _| {
        Ok(users.insert(b"bob".to_vec(), Arc::new(User::new(&COMMAND_SET.acl, b"bob"))))
    };
    let error = change::change(
        &port.server.users,
        &store,
        Some(&author),
        change::Scope::Named(&[b"bob".to_vec()]),
        edit,
    )
    .await
    .unwrap_err();
    assert!(error.text().starts_with(b"NOPERM"));
}
