//! Projects, quotas and grants, as the state machine decides them.

use blixard_core::ClientRole::{Admin, Operator, Viewer};
use blixard_core::{
    Actor, Change, ClientRole, Command, DefineVm, FeatureLevel, Image, Outcome, Rejection,
    RoleGrant, State, TeamChange, UnixMs,
};
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::definitions::{apply, running};
use crate::disks::raise_to;
use crate::generator::{USER, endpoint, vm_id};

pub(crate) fn create_project(definition: Value) -> Change {
    let project = serde_json::from_value(definition).unwrap();
    Change::Team(TeamChange::CreateProject(project))
}

fn with_shop(definition: Value) -> State {
    let mut state = running();
    raise_to(&mut state, FeatureLevel::FOURTH);
    apply(&mut state, create_project(definition)).unwrap();
    apply(&mut state, create_project(json!({ "name": "lab" }))).unwrap();
    state
}

fn define(id: u8, is_new: bool, mut fields: Value) -> Change {
    fields["image"] = json!("image-0");
    let definition = serde_json::from_value(fields).unwrap();
    Change::DefineVm(Box::new(if is_new {
        DefineVm::create(vm_id(id), definition)
    } else {
        DefineVm::change(vm_id(id), definition)
    }))
}

fn grant(key: u8, role: ClientRole, project: Option<&str>, end: Option<u64>) -> Change {
    let project = project.map(|name| name.parse().unwrap());
    let grant = RoleGrant::new(role, project, end.map(UnixMs));
    Change::Team(TeamChange::Grant(endpoint(key), "ci".to_owned(), grant))
}

/// Returns commands about the project `shop` and the grants of two keys.
pub(crate) fn any_change(image: impl Strategy<Value = Image>) -> impl Strategy<Value = Change> {
    let shop = || "shop".parse().unwrap();
    let key = || prop_oneof![Just(USER.0[0]), Just(70)];
    let role = prop::sample::select(&ClientRole::ALL[..]);
    let project = prop::option::of(Just("shop"));
    let end = prop::option::of(0_u64..400_000);
    prop_oneof![
        4 => (0_u32..3).prop_map(|vms| create_project(json!({ "name": "shop", "vms": vms, "outbound": "all" }))),
        1 => Just(Change::Team(TeamChange::DeleteProject(shop()))),
        3 => (key(), role, project, end).prop_map(|(key, role, project, end)| grant(key, role, project, end)),
        1 => key().prop_map(move |key| Change::Team(TeamChange::Revoke(endpoint(key), Some(shop())))),
        1 => Just(Change::Team(TeamChange::Expire)),
        3 => (image, any::<bool>()).prop_map(move |(image, is_added)| {
            if is_added {
                State::plan_project_image(shop(), image, Default::default(), Default::default())
            } else {
                Change::Team(TeamChange::RemoveImage(shop(), image.id))
            }
        }),
    ]
}

/// Returns the least role that may request a change, or `None` if only nodes may.
pub(crate) fn least_role(change: &TeamChange) -> Option<ClientRole> {
    match change {
        TeamChange::AddImage(_) | TeamChange::RemoveImage(..) => Some(Operator),
        TeamChange::Expire | TeamChange::SignIn(_) => None,
        _ => Some(Admin),
    }
}

fn by_key(state: &mut State, key: u8, at: u64, change: Change) -> Outcome {
    state.apply(&Command {
        request: None,
        at: UnixMs(at),
        by: Actor::Client(endpoint(key)),
        change,
    })
}

#[test]
fn a_grant_holds_in_its_project_until_its_end() {
    let mut state = with_shop(json!({ "name": "shop" }));
    apply(&mut state, grant(70, Operator, Some("shop"), Some(1_000))).unwrap();
    apply(&mut state, grant(70, Viewer, Some("lab"), None)).unwrap();
    apply(&mut state, define(3, true, json!({ "name": "web.lab" }))).unwrap();

    let own = define(2, true, json!({ "name": "web.shop" }));
    by_key(&mut state, 70, 999, own).unwrap();
    for change in [
        Change::StartVm(vm_id(3)),
        Change::DeleteVm(vm_id(1)),
        define(4, true, json!({ "name": "db.lab" })),
        define(3, false, json!({ "name": "stolen.shop" })),
        create_project(json!({ "name": "mine" })),
        grant(70, Operator, Some("lab"), None),
    ] {
        let outcome = by_key(&mut state, 70, 999, change.clone());
        assert!(
            matches!(outcome, Err(Rejection::NotAllowed(_))),
            "{change:?}: {outcome:?}"
        );
    }
    assert!(by_key(&mut state, 70, 1_000, Change::StartVm(vm_id(2))).is_err());

    assert_eq!(state.plan_expiry(UnixMs(999)), None);
    let expire = state.plan_expiry(UnixMs(1_000)).unwrap();
    apply(&mut state, expire).unwrap();
    assert_eq!(state.grants_of(endpoint(70)).len(), 1);
}

#[test]
fn one_admin_never_expires() {
    let mut state = with_shop(json!({ "name": "shop" }));
    apply(&mut state, grant(70, Admin, None, Some(1_000))).unwrap();
    assert!(apply(&mut state, grant(71, Admin, Some("shop"), None)).is_err());
    assert!(apply(&mut state, grant(USER.0[0], Admin, None, Some(1_000))).is_err());
    assert!(by_key(&mut state, 70, 10, Change::RevokeClient(USER)).is_err());
}

#[test]
fn a_project_uses_only_what_an_admin_allows() {
    let mut state = with_shop(json!({ "name": "shop", "ports": ["8000-8099"] }));
    let with_card = |card: Value| {
        define(
            2,
            true,
            json!({ "name": "web.shop", "network_cards": [card] }),
        )
    };
    for (card, advice) in [
        (json!({ "publish": ["8100:80"] }), "--ports 8100"),
        (json!({ "network": "user" }), "--outbound all"),
    ] {
        let rejection = apply(&mut state, with_card(card)).unwrap_err();
        assert!(rejection.to_string().contains(advice), "{rejection}");
    }
    apply(&mut state, with_card(json!({ "publish": ["8099:80"] }))).unwrap();

    // Not even an admin moves a VM to another project.
    for name in ["web.lab", "web.nowhere"] {
        assert!(apply(&mut state, define(2, false, json!({ "name": name }))).is_err());
    }
    let delete = TeamChange::DeleteProject("shop".parse().unwrap());
    assert!(apply(&mut state, Change::Team(delete)).is_err());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// The model is a list of the VMs' vCPUs.
    #[test]
    fn a_quota_refuses_exactly_the_changes_that_raise_a_sum_past_it(
        steps in prop::collection::vec((0_usize..5, 1_u32..5, prop::option::weighted(0.2, 0_u32..9)), 1..20),
    ) {
        let mut state = with_shop(json!({ "name": "shop", "vms": 3, "vcpus": 8 }));
        let mut limit = 8;
        let mut model = [0; 5];
        for (index, vcpus, new_limit) in steps {
            if let Some(new_limit) = new_limit {
                limit = new_limit;
                let project = json!({ "name": "shop", "vms": 3, "vcpus": limit });
                let change = TeamChange::DefineProject(serde_json::from_value(project).unwrap());
                apply(&mut state, Change::Team(change)).unwrap();
            }

            let mut wanted = model;
            wanted[index] = vcpus;
            let has_too_many = wanted.iter().filter(|vcpus| **vcpus > 0).count() > 3;
            let is_too_large = vcpus > model[index] && wanted.iter().sum::<u32>() > limit;

            let fields = json!({ "name": format!("vm{index}.shop"), "vcpus": vcpus });
            let id = 10 + u8::try_from(index).unwrap();
            match apply(&mut state, define(id, model[index] == 0, fields)) {
                Ok(_) => {
                    prop_assert!(!has_too_many && !is_too_large);
                    model = wanted;
                }
                Err(rejection) => {
                    prop_assert!(matches!(rejection, Rejection::OverQuota { .. }), "{rejection}");
                    prop_assert!(has_too_many || is_too_large);
                }
            }
            prop_assert_eq!(state.project_use("shop").vcpus, u64::from(model.iter().sum::<u32>()));
        }
    }
}
