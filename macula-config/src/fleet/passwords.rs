//! Hashes the passwords of a fleet file, and recognizes the unchanged ones without a hash for each.
//!
//! A *joint hash* is an ordinary password hash of several users' passwords together with their hashes. If it still matches, they
//! all keep their hashes. A guess against it takes as long as one against a single password, and must get all of them right.
//!
//! The users form a tree by their names. The root has a joint hash of all, so a file with the same passwords costs one hash, and a
//! changed password costs a few for each level. The applied file keeps the joint hashes as comments, which earlier releases ignore.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::Range;

/// The beginnings of the hashes that `mosquitto_passwd` writes.
const HASH_PREFIXES: [&str; 3] = ["$6$", "$7$", "$argon2id$"];

/// The start of a comment that continues with a [path](Hashing::resolve) and its joint hash.
const COMMENT_PREFIX: &str = "# joint hash ";

/// The path of the tree's root. Each level adds a digit.
const ROOT: &str = "r";

const BRANCHES: u64 = 4;

/// Maximum number of users that are not divided any further.
const LEAF_USERS_MAX: usize = 16;

/// Maximum length of a path, which bounds the recursion.
const PATH_LENGTH_MAX: usize = 32;

/// The passwords of a user in one section.
#[derive(Clone)]
#[non_exhaustive]
pub struct UserEntry {
    /// The section, such as `site.van`.
    pub section: String,
    /// The user's name.
    pub name: String,
    /// Up to two passwords or [hashes](is_hash). An empty list removes the user of a wider section.
    pub passwords: Vec<String>,
    /// The position of the value in the file.
    pub span: Range<usize>,
}

macula_proto::opaque_debug!(UserEntry);

/// Returns the hashes of a user's passwords, given the hashes that the user has so far, or the reason why the user is invalid.
pub type PasswordHasher<'a> = &'a dyn Fn(&UserEntry, &[String]) -> Result<Vec<String>, String>;

/// Joint hashes by their paths in the tree.
#[derive(Clone, Default)]
pub(super) struct JointHashes(BTreeMap<String, String>);

/// A user of the new file.
pub(super) struct HashedUser<'a> {
    pub(super) entry: &'a UserEntry,
    /// The hashes in the applied file, until [`hash_all`] has replaced them.
    pub(super) hashes: Vec<String>,
}

/// A user that the hasher has refused.
pub(super) struct Refusal {
    /// The position of the user's passwords in the file.
    pub(super) offset: usize,
    pub(super) reason: String,
}

struct Hashing<'a> {
    hash: PasswordHasher<'a>,
    known: &'a JointHashes,
    found: JointHashes,
}

/// Returns whether a password is given as its hash.
pub fn is_hash(password: &str) -> bool {
    HASH_PREFIXES.iter().any(|prefix| password.starts_with(prefix))
}

/// Gives each user the hashes of its passwords, and returns the joint hashes for the next time.
pub(super) fn hash_all(
    users: &mut [HashedUser<'_>],
    known: &JointHashes,
    hash: PasswordHasher<'_>,
) -> Result<JointHashes, Refusal> {
    let mut hashing = Hashing { hash, known, found: JointHashes::default() };
    // Users that are sorted by name can move in the file at no cost.
    let mut in_clear = BTreeMap::new();
    for user in users {
        if user.entry.passwords.iter().all(|password| is_hash(password)) {
            hashing.hash_user(user)?;
        } else {
            in_clear.insert((&user.entry.section, &user.entry.name), user);
        }
    }
    hashing.resolve(ROOT, &mut Vec::from_iter(in_clear.into_values()))?;
    Ok(hashing.found)
}

/// Returns the path and the hash in a comment that [`JointHashes::to_comments`] has written.
pub(super) fn parse_comment(comment: &str) -> Option<(&str, &str)> {
    let (path, hash) = comment.strip_prefix(COMMENT_PREFIX)?.trim_end().split_once(' ')?;
    let is_path = path.strip_prefix(ROOT)?.bytes().all(|digit| digit.is_ascii_digit());
    (is_path && is_hash(hash) && !hash.contains(char::is_whitespace)).then_some((path, hash))
}

impl JointHashes {
    pub(super) fn read(text: &str) -> Self {
        Self(text.lines().filter_map(parse_comment).map(|(path, hash)| (path.into(), hash.into())).collect())
    }

    /// Returns the lines to append to a file.
    pub(super) fn to_comments(&self) -> String {
        let lines = self.0.iter().map(|(path, hash)| format!("\n{COMMENT_PREFIX}{path} {hash}"));
        lines.chain((!self.0.is_empty()).then(|| "\n".to_owned())).collect()
    }
}

impl Hashing<'_> {
    /// Finds the hashes of the users below `path`, which has a digit for each branch on the way from the root.
    fn resolve(&mut self, path: &str, users: &mut [&mut HashedUser<'_>]) -> Result<(), Refusal> {
        if let Some(known) = self.known.0.get(path)
            && self.joint_hash(users, std::slice::from_ref(known)).as_ref() == Some(known)
        {
            let below = self.known.0.iter().filter(|(other, _)| other.starts_with(path));
            self.found.0.extend(below.map(|(path, hash)| (path.clone(), hash.clone())));
            return Ok(());
        }
        if users.len() <= LEAF_USERS_MAX || path.len() >= PATH_LENGTH_MAX {
            users.iter_mut().try_for_each(|user| self.hash_user(user))?;
        } else {
            for branch in 0..BRANCHES {
                let members = users.iter_mut().filter(|user| branch_of(user.entry, path) == branch);
                let mut members = Vec::from_iter(members.map(|user| &mut **user));
                self.resolve(&format!("{path}{branch}"), &mut members)?;
            }
        }
        // A password with a costlier hash must not be covered by a cheaper one.
        if let Some(joint) = self.joint_hash(users, &[])
            && users.iter().flat_map(|user| &user.hashes).all(|hash| cost_of(hash) == cost_of(&joint))
        {
            self.found.0.insert(path.into(), joint);
        }
        Ok(())
    }

    fn hash_user(&self, user: &mut HashedUser<'_>) -> Result<(), Refusal> {
        let offset = user.entry.span.start;
        user.hashes = (self.hash)(user.entry, &user.hashes).map_err(|reason| Refusal { offset, reason })?;
        Ok(())
    }

    /// Returns the `known` hash if it matches, or else a new one. Returns `None` if it would save no work.
    fn joint_hash(&self, users: &[&mut HashedUser<'_>], known: &[String]) -> Option<String> {
        if users.len() < 2 || users.iter().any(|user| user.hashes.is_empty()) {
            return None;
        }
        let mut secret = String::new();
        for HashedUser { entry, hashes } in users.iter().map(|user| &**user) {
            // The quotes and escapes keep the parts apart.
            secret += &format!("{:?}", (&entry.section, &entry.name, &entry.passwords, hashes));
        }
        let all =
            UserEntry { section: String::new(), name: "joint".into(), passwords: vec![secret], span: 0..0 };
        (self.hash)(&all, known).ok()?.pop()
    }
}

/// Returns the branch below `path` that has a user. If another release chooses differently, the joint hashes are merely renewed.
fn branch_of(user: &UserEntry, path: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    (&user.section, &user.name, path).hash(&mut hasher);
    hasher.finish() % BRANCHES
}

/// Returns a hash's algorithm and parameters, which precede its salt.
fn cost_of(hash: &str) -> Option<&str> {
    hash.rsplitn(3, '$').nth(2)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::fleet::{FleetFile, without_comments};

    /// Applies files as a server does, and counts the hashes that each one costs.
    #[derive(Default)]
    struct Server {
        text: String,
        salts: Cell<u64>,
    }

    fn digest(cost: &str, salt: &str, password: &str) -> String {
        let mut hasher = DefaultHasher::new();
        (salt, password).hash(&mut hasher);
        format!("{cost}${salt}${}", hasher.finish())
    }

    impl Server {
        fn apply(&mut self, text: &str) -> usize {
            let spent = Cell::new(0);
            let hash = |user: &UserEntry, known: &[String]| {
                let compute = |cost: &str, salt: &str| {
                    spent.set(spent.get() + 1);
                    digest(cost, salt, &user.passwords[0])
                };
                if is_hash(&user.passwords[0]) {
                    return Ok(user.passwords.clone());
                }
                let matches =
                    |it: &&String| compute(cost_of(it).unwrap(), it.rsplit('$').nth(1).unwrap()) == **it;
                let fresh = || compute("$7$100", &self.salts.replace(self.salts.get() + 1).to_string());
                Ok(vec![known.iter().find(matches).cloned().unwrap_or_else(fresh)])
            };
            self.text = without_comments(&self.file().prepare_successor("f", text, &hash).unwrap());
            spent.get()
        }

        fn file(&self) -> FleetFile {
            FleetFile::parse("f", &self.text).unwrap()
        }

        fn hashes(&self) -> BTreeMap<String, String> {
            self.file().values_for("").users
        }
    }

    #[test]
    fn unchanged_passwords_cost_one_hash_together_and_a_change_costs_few() {
        let lines = Vec::from_iter((0..1000).map(|n| format!("users.u{n} = 'secret-{n}'\n")));
        let text = format!("[all]\n{}", lines.concat());
        let mut server = Server::default();
        assert!(server.apply(&text) < 1400 && !server.text.contains("secret"));
        let first = server.hashes();
        let reordered = format!("[all]\nnode.metered = true\n{}", String::from_iter(lines.into_iter().rev()));
        assert_eq!([server.apply(&text), server.apply(&reordered)], [1, 1]);
        assert_eq!(server.hashes(), first);

        for (next, changed) in [
            (text.replace("'secret-7'", "'other'"), "u7"),
            (text.replace("users.u7 = 'secret-7'", ""), "u7"),
            (text.replace("u7 = 'secret-7'", "u7 = 'secret-8'"), "u7"),
            (format!("{text}users.new = 'secret-7'"), "new"),
        ] {
            let before = server.hashes();
            assert!(server.apply(&next) < 60);
            let mut after = server.hashes();
            assert_ne!(after.remove(changed).as_ref(), before.get(changed));
            assert!(after.iter().all(|(user, hash)| user == "u7" || first[user] == *hash));
            assert_eq!(server.apply(&next), 1);
        }
    }

    #[test]
    fn a_joint_hash_vouches_only_for_the_hashes_that_it_was_made_with() {
        let text = "[all]\nusers.a = 'x'\nusers.b = 'y'";
        let mut server = Server::default();
        server.apply(text);
        let foreign = digest("$7$100", "salt", "z");
        server.text = server.text.replace(&server.hashes()["a"], &foreign);
        server.apply(text);
        assert_ne!(server.hashes()["a"], foreign);
    }

    #[test]
    fn a_password_with_a_costlier_hash_gets_no_joint_one() {
        let strong = digest("$7$999", "salt", "x");
        let mut server = Server::default();
        server.apply(&format!("[all]\nusers.a = '{strong}'"));
        server.apply("[all]\nusers.a = 'x'\nusers.b = 'y'");
        assert!(server.hashes()["a"] == strong && !server.text.contains(COMMENT_PREFIX));
    }

    #[test]
    fn only_a_comment_with_nothing_but_a_joint_hash_is_kept() {
        let kept =
            without_comments("# joint hash r1 $7$a\n# joint hash r secret\n# joint hash r $7$a secret\n");
        assert_eq!(kept, "# joint hash r1 $7$a\n\n\n");
    }
}
