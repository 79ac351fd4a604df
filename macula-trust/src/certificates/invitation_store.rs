//! Stores the issuer's tickets in `tickets.json`, and the latest uses of fleet tickets in its journal.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::ArcSwap;
use macula_files::{JournaledFile, load_or_quarantine, replace_own};
use macula_proto::{NodeId, Realm, UnixMillis};
use macula_transport::Claims;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::invitations::{FLEET_USES_MAX, Invitation, Invitations, Use};
use super::invite::FleetTerms;
use super::site_names::Decisions;

/// Maximum size of the file, which is enough for the maximum number of tickets and uses.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// The persistent list of a node's tickets. Changes reach the disk before they become visible.
#[derive(Debug)]
pub(super) struct InvitationStore {
    /// The current list, which can be read without waiting for a write to finish.
    current: ArcSwap<Invitations>,
    file: Mutex<JournaledFile>,
    /// Path of the [`LastUse`].
    last_use: PathBuf,
}

impl InvitationStore {
    /// Loads the file if it exists. If it is damaged, its tickets become invalid.
    pub(super) fn open(path: &Path, data_dir: &Path) -> Self {
        let mut file = JournaledFile::new(path, data_dir);
        let parse = |content: &[u8]| -> Result<Invitations, String> {
            let mut invitations = decode(content)?;
            for change in file.changes(content) {
                FleetUse::decode(&change)?.apply(&mut invitations)?;
            }
            Ok(invitations)
        };
        let loaded = load_or_quarantine(file.path(), "the tickets", FILE_BYTES_MAX, parse);
        let is_loaded = loaded.is_some();
        let mut invitations = loaded.unwrap_or_default();

        let last_use = path.with_extension("last-use");
        let has_lost_uses = LastUse::load(&last_use).is_some_and(|it| it.is_missing_from(&invitations));
        let has_changed = has_lost_uses && require_approvals(&mut invitations);
        if is_loaded
            && (has_changed || file.has_journal())
            && let Err(error) = encode(&invitations).and_then(|content| file.replace(&content))
        {
            tracing::warn!(path = %file.path().display(), %error, "could not rewrite the list of tickets");
        }
        Self { current: ArcSwap::from_pointee(invitations), file: Mutex::new(file), last_use }
    }

    pub(super) fn current(&self) -> Arc<Invitations> {
        self.current.load_full()
    }

    /// Applies a change atomically. Blocks while the file is written.
    pub(super) fn change<R>(&self, act: impl FnOnce(&mut Invitations) -> R) -> io::Result<R> {
        let mut file = self.file.lock();
        let before = self.current();
        let mut changed = Invitations::clone(&before);
        let result = act(&mut changed);
        if changed != *before {
            let append = |change: FleetUse| {
                serde_json::to_vec(&change).is_ok_and(|record| file.append(&record))
                    && LastUse::of(change.ticket, &changed).save(&self.last_use).is_ok()
            };
            if !FleetUse::between(&before, &changed).is_some_and(append) {
                file.replace(&encode(&changed)?)?;
            }
            self.current.store(Arc::new(changed));
        }
        Ok(result)
    }
}

/// Holds new boards for approval, since one may ask for a name whose use is no longer known. Returns whether that is a change.
fn require_approvals(invitations: &mut Invitations) -> bool {
    let mut has_changed = false;
    for terms in invitations.tickets.iter_mut().filter_map(|ticket| ticket.fleet.as_mut()) {
        has_changed |= !std::mem::replace(&mut terms.needs_approval, true);
    }
    if has_changed {
        tracing::warn!(
            "the journal of the tickets has lost some enrolments, so new boards now need `macula_ctl fleet approve`"
        );
    }
    has_changed
}

/// The last use that went to the journal. It tells a missing or damaged journal from a complete one.
#[derive(Serialize, Deserialize)]
struct LastUse {
    ticket: String,
    /// Number of the ticket's uses with this one.
    uses: usize,
}

impl LastUse {
    fn of(ticket: String, invitations: &Invitations) -> Self {
        Self { uses: Self::count(&ticket, invitations).unwrap_or_default(), ticket }
    }

    fn load(path: &Path) -> Option<Self> {
        load_or_quarantine(path, "the last use of a ticket", 1 << 10, |content| {
            serde_json::from_slice(content)
        })
    }

    fn save(&self, path: &Path) -> io::Result<()> {
        replace_own(path, &serde_json::to_vec(self)?)
    }

    fn is_missing_from(&self, invitations: &Invitations) -> bool {
        Self::count(&self.ticket, invitations).is_some_and(|uses| uses < self.uses)
    }

    fn count(ticket: &str, invitations: &Invitations) -> Option<usize> {
        Some(invitations.find(&parse_id(ticket).ok()?)?.used.len())
    }
}

/// A change in the journal.
#[derive(Serialize, Deserialize)]
struct FleetUse {
    ticket: String,
    used: UseEntry,
}

impl FleetUse {
    /// Returns the use of a fleet ticket, if that is the only difference.
    fn between(before: &Invitations, after: &Invitations) -> Option<Self> {
        let mut pairs = after.tickets.iter().zip(&before.tickets);
        let (ticket, _) = pairs.find(|(new, old)| new.fleet.is_some() && new.used.len() > old.used.len())?;
        let change = Self { ticket: ticket.id.to_string(), used: UseEntry::of(ticket.used.last()?) };
        let mut expected = before.clone();
        change.apply(&mut expected).ok()?;
        (expected == *after).then_some(change)
    }

    fn decode(change: &[u8]) -> Result<Self, String> {
        serde_json::from_slice(change).map_err(|error| error.to_string())
    }

    fn apply(&self, invitations: &mut Invitations) -> Result<(), String> {
        let id = parse_id(&self.ticket)?;
        let ticket = invitations.tickets.iter_mut().find(|it| it.id == id);
        ticket.ok_or("its journal names an unknown ticket")?.used.push(self.used.to_use()?);
        invitations
            .decisions
            .approved
            .retain(|(node, name)| *node != self.used.node || *name != self.used.name);
        Ok(())
    }
}

/// The JSON format of the file.
#[derive(Serialize, Deserialize)]
struct File {
    version: u32,
    tickets: Vec<Entry>,
    #[serde(default)]
    decisions: Decisions,
}

#[derive(Serialize, Deserialize)]
struct Entry {
    id: String,
    realms: Option<Vec<String>>,
    roles: Vec<String>,
    made_ms: u64,
    expires_ms: u64,
    uses_max: u32,
    used: Vec<UseEntry>,
    withdrawn: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    supersedes: Vec<(String, u64)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    fleet: Option<FleetTerms>,
}

#[derive(Serialize, Deserialize)]
struct UseEntry {
    node: String,
    name: String,
    at_ms: u64,
}

impl UseEntry {
    fn of(used: &Use) -> Self {
        Self { node: used.node.to_string(), name: used.name.clone(), at_ms: used.at.0 }
    }

    fn to_use(&self) -> Result<Use, String> {
        Ok(Use { node: parse_id(&self.node)?, name: self.name.clone(), at: UnixMillis(self.at_ms) })
    }
}

const VERSION: u32 = 1;

pub(super) fn encode(invitations: &Invitations) -> io::Result<Vec<u8>> {
    let texts = |realms: &Vec<Realm>| realms.iter().map(ToString::to_string).collect();
    let entry = |it: &Invitation| Entry {
        id: it.id.to_string(),
        realms: it.claims.realms.as_ref().map(texts),
        roles: it.claims.roles.clone(),
        made_ms: it.made.0,
        expires_ms: it.expires.0,
        // An older release would admit nodes without a scope.
        uses_max: if it.fleet.is_some() { 0 } else { it.uses_max },
        fleet: it.fleet,
        used: it.used.iter().map(UseEntry::of).collect(),
        withdrawn: it.is_withdrawn,
        supersedes: it.supersedes.iter().map(|(node, at)| (node.to_string(), at.0)).collect(),
    };
    let file = File {
        version: VERSION,
        tickets: invitations.tickets.iter().map(entry).collect(),
        decisions: invitations.decisions.clone(),
    };
    Ok(serde_json::to_vec_pretty(&file)?)
}

pub(super) fn decode(content: &[u8]) -> Result<Invitations, String> {
    let file: File = serde_json::from_slice(content).map_err(|error| error.to_string())?;
    if file.version != VERSION {
        return Err(format!("unsupported version {}: this release reads version {VERSION}", file.version));
    }
    let tickets = file.tickets.into_iter().map(invitation).collect::<Result<_, _>>()?;
    Ok(Invitations { tickets, decisions: file.decisions })
}

fn invitation(entry: Entry) -> Result<Invitation, String> {
    let realm = |name: String| name.parse::<Realm>().map_err(|error| error.to_string());
    let realms = entry.realms.map(|names| names.into_iter().map(realm).collect::<Result<Vec<_>, _>>());
    let revocation = |(node, at_ms): (String, u64)| parse_id(&node).map(|node| (node, UnixMillis(at_ms)));
    Ok(Invitation {
        id: parse_id(&entry.id)?,
        claims: Claims { realms: realms.transpose()?, roles: entry.roles },
        made: UnixMillis(entry.made_ms),
        expires: UnixMillis(entry.expires_ms),
        uses_max: if entry.fleet.is_some() { FLEET_USES_MAX } else { entry.uses_max },
        fleet: entry.fleet,
        used: entry.used.iter().map(UseEntry::to_use).collect::<Result<_, String>>()?,
        is_withdrawn: entry.withdrawn,
        supersedes: entry.supersedes.into_iter().map(revocation).collect::<Result<_, String>>()?,
    })
}

fn parse_id(text: &str) -> Result<NodeId, String> {
    text.parse::<NodeId>().map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tempfile::TempDir;

    use super::*;
    use crate::MeshFiles;

    fn open(files: &MeshFiles) -> InvitationStore {
        InvitationStore::open(&files.tickets(), files.data_dir())
    }

    fn invitation(n: u8, fleet: Option<FleetTerms>) -> Invitation {
        Invitation {
            id: NodeId::from_bytes([n; 32]),
            claims: Claims { realms: Some(vec!["home".parse().unwrap()]), roles: vec!["sensor".into()] },
            made: UnixMillis(1),
            expires: UnixMillis(2),
            uses_max: FLEET_USES_MAX,
            used: Vec::new(),
            is_withdrawn: false,
            fleet,
            supersedes: vec![(NodeId::from_bytes([6; 32]), UnixMillis(5))],
        }
    }

    fn use_by(n: u8) -> Use {
        Use { node: NodeId::from_bytes([n; 32]), name: format!("site{n}"), at: UnixMillis(n.into()) }
    }

    fn large_fleet() -> Invitation {
        Invitation { used: (0..200).map(use_by).collect(), ..invitation(2, Some(FleetTerms::default())) }
    }

    fn empty_store() -> (InvitationStore, MeshFiles, TempDir) {
        let dir = tempfile::tempdir().unwrap();
        let files = MeshFiles::of(dir.path());
        fs::create_dir(files.directory()).unwrap();
        (open(&files), files, dir)
    }

    fn copy_of(files: &MeshFiles) -> (MeshFiles, TempDir) {
        let (_, copy, dir) = empty_store();
        for entry in fs::read_dir(files.directory()).unwrap().map(Result::unwrap) {
            fs::copy(entry.path(), copy.directory().join(entry.file_name())).unwrap();
        }
        (copy, dir)
    }

    #[test]
    fn new_boards_need_an_approval_once_the_journal_has_lost_a_use() {
        let (store, files, _dir) = empty_store();
        store.change(|all| all.tickets.push(large_fleet())).unwrap();
        for n in [200, 201] {
            store.change(|all| all.tickets[0].used.push(use_by(n))).unwrap();
        }
        let journal_of = |files: &MeshFiles| files.directory().join("tickets.json.journal");
        let journal = fs::read(journal_of(&files)).unwrap();
        let torn = [&journal[..], &journal[..20]].concat();
        for (content, is_loss) in [
            (Some(&journal[..]), false),
            (Some(&torn), false),
            (Some(&journal[..journal.len() / 2]), true),
            (Some(&journal[1..]), true),
            (None, true),
        ] {
            let (copy, _dir) = copy_of(&files);
            let path = journal_of(&copy);
            content.map_or_else(|| fs::remove_file(&path), |content| fs::write(&path, content)).unwrap();
            for _ in 0..2 {
                let terms = open(&copy).current().all()[0].fleet.unwrap();
                assert_eq!((terms.needs_approval, path.exists()), (is_loss, false));
            }
        }
    }

    #[test]
    fn changes_are_atomic() {
        let (store, files, dir) = empty_store();
        store.change(|all| all.tickets.push(invitation(1, None))).unwrap();
        store.change(|all| all.tickets[0].used.push(use_by(7))).unwrap();
        assert_eq!(open(&files).current(), store.current());
        let moved = dir.path().with_extension("moved");
        fs::rename(dir.path(), &moved).unwrap();
        assert!(store.change(|all| all.tickets.push(invitation(2, None))).is_err());
        fs::rename(&moved, dir.path()).unwrap();
        assert_eq!(store.current().all().len(), 1);
        fs::write(files.tickets(), "{}").unwrap();
        assert!(open(&files).current().all().is_empty());
        assert_eq!(fs::read(files.directory().join("tickets.json.broken")).unwrap(), b"{}");
    }

    #[test]
    fn only_the_use_of_a_fleet_ticket_goes_to_the_journal() {
        let (store, files, _dir) = empty_store();
        let rewrites = |act: &dyn Fn(&mut Invitations)| {
            let before = fs::read(files.tickets()).ok();
            store.change(act).unwrap();
            assert_eq!(open(&copy_of(&files).0).current(), store.current());
            fs::read(files.tickets()).ok() != before
        };
        assert!(rewrites(&|all| all.tickets = vec![invitation(1, None), large_fleet()]));
        assert!(!rewrites(&|all| all.tickets[1].used.push(use_by(200))));
        assert!(rewrites(&|all| all
            .decisions
            .approved
            .push((use_by(201).node.to_string(), "site201".into()))));
        assert!(!rewrites(&|all| {
            all.tickets[1].used.push(use_by(201));
            all.decisions.approved.clear();
        }));
        assert!(rewrites(&|all| all.tickets[0].used.push(use_by(202))));
        assert!(rewrites(&|all| {
            all.tickets[1].used.push(use_by(203));
            all.tickets[1].is_withdrawn = true;
        }));
    }
}
