//! A credential that extends the validity of its JWTs.

use serde_json::{Value, json};

use super::world::{DAY_S, Transport, World, github};

const HOUR_S: i64 = 3_600;
const TWO_HOURS_MS: u64 = 7_200_000;
const ACQUIRE: &str = r#"POST /v1/locks/free {"owner":"me","ttl_ms":600000}"#;

/// Returns the settings of an identity whose name is also its audience.
fn workload(name: &str, extension_ms: Option<u64>) -> Value {
    let jwt = json!({"issuer": "ci", "audience": name, "claims": {"team": "shop"}});
    let rights = ["acquire", "inspect", "force"];
    json!({"name": name, "rights": rights, "jwt": jwt, "jwt_extension_ms": extension_ms})
}

fn change(identity: &Value) -> String {
    format!("POST /v1/identities {}", json!({"identities": [identity]}))
}

/// Creates a node whose credential `shop` has an extension of two hours.
async fn extended_world() -> World {
    let world = World::empty().await;
    world.administer(&change(&workload("shop", Some(TWO_HOURS_MS)))).await;
    world
}

async fn status(world: &World, token: &str, request: &str) -> u16 {
    world.send(Transport::Plain, token, request).await.0
}

async fn listed(world: &World, name: &str) -> Value {
    let list: Value =
        serde_json::from_str(&world.administer("GET /v1/tokens").await).expect("the JSON parses");
    let mut credentials = list["tokens"].as_array().expect("`tokens` is an array").iter();
    credentials.find(|credential| credential["name"] == name).expect(name).clone()
}

#[tokio::test(start_paused = true)]
async fn terraform_polls_with_expired_jwt_until_extension_ends() {
    let world = extended_world().await;
    let lock = |id: &str| format!(r#"LOCK /terraform/net {{"ID":"{id}","Who":"me"}}"#);
    let holder = world.jwt(&github("17"), 300);
    let waiter = world.jwt(&github("18"), -HOUR_S);
    world.must(&holder, &lock("first")).await;
    assert_eq!(status(&world, &waiter, &lock("second")).await, 423);

    world.must(&holder, r#"UNLOCK /terraform/net {"ID":"first"}"#).await;
    assert_eq!(status(&world, &world.jwt(&github("19"), -3 * HOUR_S), &lock("third")).await, 401);
    world.must(&waiter, &lock("second")).await;
    world.must(&waiter, "POST /terraform/net?ID=second {}").await;
    world.must(&waiter, "GET /terraform/net").await;
}

#[tokio::test(start_paused = true)]
async fn jwt_continues_for_a_day_after_its_extension() {
    let world = extended_world().await;
    let lease = world.must(&world.jwt(&github("17"), -HOUR_S), ACQUIRE).await;
    let lease: Value = serde_json::from_str(&lease).expect("the JSON parses");
    let renew = format!("POST /v1/leases/{}/renew", lease["lease_id"].as_str().expect("a string"));
    for (left_s, expected) in [(-DAY_S - HOUR_S, 200), (-DAY_S - 3 * HOUR_S, 401)] {
        assert_eq!(status(&world, &world.jwt(&github("17"), left_s), &renew).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn extension_survives_key_rotation_but_does_not_cover_retired_key() {
    let mut world = extended_world().await;
    let retired = world.jwt(&github("17"), -HOUR_S);
    world.must(&retired, "GET /v1/whoami").await;
    world.rotate_key().await;
    assert_eq!(status(&world, &retired, ACQUIRE).await, 401);
    world.must(&world.jwt(&github("17"), -HOUR_S), ACQUIRE).await;
}

#[tokio::test(start_paused = true)]
async fn extension_is_listed_until_conditions_are_set_without_it() {
    let world = extended_world().await;
    world.administer(&change(&json!({"name": "shop", "quotas": {"locks": 9}}))).await;
    let shop = listed(&world, "shop").await;
    assert_eq!(shop["jwt_extension_ms"], TWO_HOURS_MS);

    // Released clients reject unknown fields in these two places.
    assert_eq!(shop["jwt"], workload("shop", None)["jwt"]);
    assert!(!world.administer("GET /v1/identities").await.contains("extension"));

    let changes = world.administer(&change(&workload("shop", None))).await;
    assert!(changes.contains("token oidc-shop: jwt_extension: 2h -> none"), "{changes}");
    assert_eq!(listed(&world, "shop").await.get("jwt_extension_ms"), None);
}

#[tokio::test(start_paused = true)]
async fn extension_needs_conditions_and_is_at_most_a_day() {
    let world = World::empty().await;
    let day_ms = DAY_S.unsigned_abs() * 1_000;
    let without_jwt = json!({"name": "mail", "rights": ["inspect"], "jwt_extension_ms": 1});
    for invalid in [workload("mail", Some(day_ms + 1)), without_jwt] {
        for request in [change(&invalid), format!("POST /v1/tokens {invalid}")] {
            assert_eq!(status(&world, &world.admin, &request).await, 400, "{request}");
        }
    }

    world.administer(&format!("POST /v1/tokens {}", workload("mail", Some(day_ms)))).await;
    assert_eq!(listed(&world, "mail").await["jwt_extension_ms"], day_ms);
}
