//! What lies at a target and belongs to no dump: objects and unfinished uploads of migrations that ended badly.

use std::collections::BTreeSet;

use flotilla_dump::MANIFEST_NAME;

use crate::error::ObjstoreError;
use crate::target::Target;
use crate::xml::{ListedObject, ListedUpload};

/// What nobody needs.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Orphans {
    /// Objects that no manifest names.
    pub objects: Vec<ListedObject>,
    /// Uploads that were neither completed nor aborted.
    pub uploads: Vec<ListedUpload>,
    /// Others of those, which are never removed: they have parts, under a key that the manifest names. A store that crashed while it
    /// completed an upload may still list it, with parts that are the object's now.
    pub spared: Vec<ListedUpload>,
}

impl Target {
    /// Finds objects in migrations' folders that the manifest does not name (without a manifest: all of them), and all
    /// unfinished uploads. Folders in `active` (as `m7-a1`) are left alone: a migration that is under way has no manifest yet.
    /// What does not lie in a migration's folder is not ours and never listed.
    pub async fn find_orphans(&self, active: &BTreeSet<String>) -> Result<Orphans, ObjstoreError> {
        let referenced = self.referenced_keys().await?;
        let is_collectable = |key: &str| migration_prefix(key).is_some_and(|prefix| !active.contains(prefix));
        let mut objects = self.list_objects("").await?;
        objects.retain(|object| is_collectable(&object.key) && !referenced.contains(&object.key));
        let mut found = self.list_uploads("").await?;
        found.retain(|upload| is_collectable(&upload.key));
        let (mut uploads, mut spared) = (Vec::new(), Vec::new());
        for upload in found {
            if referenced.contains(&upload.key) && !self.is_upload_empty(&upload).await? {
                spared.push(upload);
            } else {
                uploads.push(upload);
            }
        }
        Ok(Orphans { objects, uploads, spared })
    }

    /// What a whole dump consists of.
    async fn referenced_keys(&self) -> Result<BTreeSet<String>, ObjstoreError> {
        if !self.has_manifest().await? {
            return Ok(BTreeSet::new());
        }
        // A manifest that cannot be read protects everything: the error ends this.
        let manifest = self.get_manifest().await?;
        let prefixes: BTreeSet<_> =
            manifest.files.iter().filter_map(|file| migration_prefix(&file.key)).collect();
        let plans = prefixes.iter().map(|prefix| format!("{prefix}/plan.json"));
        let plans: Vec<String> = plans.collect();
        Ok(manifest.files.iter().map(|file| file.key.clone()).chain(plans).collect())
    }

    /// Removes what was found.
    pub async fn delete_orphans(&self, orphans: &Orphans) -> Result<(), ObjstoreError> {
        for upload in &orphans.uploads {
            self.abort_upload(&upload.key, &upload.upload_id).await?;
        }
        for object in orphans.objects.iter().filter(|object| object.key != MANIFEST_NAME) {
            self.delete(&object.key).await?;
        }
        Ok(())
    }
}

/// The migration's folder that a key lies in: `m<id>-a<attempt>-<cluster>`.
fn migration_prefix(key: &str) -> Option<&str> {
    let (prefix, _) = key.split_once('/')?;
    let (id, attempt) = prefix.strip_prefix('m')?.split_once("-a")?;
    // The start of the cluster's id may follow.
    let attempt = attempt.split_once('-').map_or(attempt, |(attempt, _)| attempt);
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    (is_number(id) && is_number(attempt)).then_some(prefix)
}

#[cfg(test)]
mod tests {
    use super::migration_prefix;

    #[test]
    fn only_migration_prefixes_are_collectable() {
        assert_eq!(migration_prefix("m7-a1/g1/s0.kvd"), Some("m7-a1"));
        for key in ["MANIFEST.json", "m7-a1", "m-a1/x", "m7/x", "music-album/x", "m7-a/x", "x/m7-a1/y"] {
            assert_eq!(migration_prefix(key), None, "{key}");
        }
    }
}
