use super::*;

const PASSWORD: &[u8] = b"right";
const STRANGER: u32 = 54_321;

struct OneAdministrator(Option<bool>);

impl Administrators for OneAdministrator {
    fn need_password(&self) -> Option<bool> {
        self.0
    }

    fn check(&self, login: &Login, _: SocketAddr) -> Result<(), Duration> {
        if login.password == PASSWORD { Ok(()) } else { Err(Duration::ZERO) }
    }
}

fn access(level: Option<u16>, needs_password: Option<bool>) -> PeerAccess {
    let access = PeerAccess::default();
    let _ = access.level.set(Box::new(move || level));
    access.set_administrators(Arc::new(OneAdministrator(needs_password)));
    access
}

fn caller(remote: &str, user: u32) -> GrpcCaller {
    let ends = Ends { local: "192.0.2.1:7198".parse().unwrap(), remote: remote.parse().unwrap() };
    GrpcCaller { ends, is_encrypted: false, user: Arc::new(user.into()) }
}

fn login(password: &[u8]) -> Proof {
    Proof::Login(Login { user: None, password: password.to_vec() })
}

#[tokio::test]
async fn a_password_admits_administrators_and_the_own_user_admits_servers() {
    let access = access(Some(5), Some(true));
    let own = caller("127.0.0.1:9", process::user());
    let stranger = caller("192.0.2.1:9", STRANGER);
    let other_user = Err(Denial::OtherUser(stranger.ends.remote));
    for (caller, purpose, proof, expected) in [
        (&own, Purpose::Administer, Proof::Anonymous, Err(Denial::NoPassword)),
        (&own, Purpose::Administer, Proof::Server, Ok(())),
        (&own, Purpose::Replicate, Proof::Anonymous, Ok(())),
        (&stranger, Purpose::Describe, Proof::Anonymous, Ok(())),
        (&stranger, Purpose::Administer, Proof::Server, other_user.clone()),
        (&stranger, Purpose::Replicate, Proof::Anonymous, other_user),
        (&stranger, Purpose::Administer, login(b"wrong"), Err(Denial::WrongPassword)),
        (&stranger, Purpose::Administer, login(PASSWORD), Ok(())),
    ] {
        assert_eq!(access.check(caller, purpose, || proof).await, expected, "{caller:?} {purpose:?}");
    }
}

#[tokio::test]
async fn only_another_user_needs_the_password_to_create_a_cluster() {
    let empty = access(None, Some(true));
    for (user, expected) in [(process::user(), Ok(())), (STRANGER, Err(Denial::NoPassword))] {
        let caller = caller("127.0.0.1:9", user);
        assert_eq!(empty.check(&caller, Purpose::Administer, || Proof::Server).await, expected);
    }
}

#[tokio::test]
async fn other_machines_need_the_secret_from_level_5() {
    let remote = caller("192.0.2.2:9", process::user());
    for (level, needs_password, purpose, is_admitted) in [
        (Some(4), true, Purpose::Administer, true),
        (Some(5), false, Purpose::Replicate, false),
        (Some(5), true, Purpose::Administer, false),
        (None, true, Purpose::Administer, false),
        (None, true, Purpose::Replicate, true),
    ] {
        let outcome = access(level, Some(needs_password)).check(&remote, purpose, || login(PASSWORD)).await;
        assert_eq!(outcome.err(), (!is_admitted).then_some(Denial::OtherMachine), "{level:?} {purpose:?}");
    }
    let with_secret = GrpcCaller { is_encrypted: true, ..remote };
    access(Some(5), Some(true)).check(&with_secret, Purpose::Administer, Proof::default).await.unwrap();
}

#[tokio::test]
async fn a_server_without_its_users_trusts_only_its_own_user() {
    let access = access(Some(5), None);
    for (user, expected) in [(process::user(), Ok(())), (STRANGER, Err(Denial::UnknownUsers))] {
        let caller = caller("127.0.0.1:9", user);
        assert_eq!(access.check(&caller, Purpose::Administer, || login(PASSWORD)).await, expected);
    }
}
