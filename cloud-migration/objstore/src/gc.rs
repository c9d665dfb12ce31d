//! Garbage collection of the objects and incomplete multipart uploads that failed cloud migrations left at a
//! target.

use std::collections::BTreeSet;

use flotilla_dump::MANIFEST_NAME;

use crate::error::ObjstoreError;
use crate::target::{ListedObject, ListedUpload, Target};

/// Objects and multipart uploads that belong to neither a complete dump nor a running cloud migration.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Orphans {
    /// Objects that the manifest does not reference.
    pub objects: Vec<ListedObject>,
    /// Multipart uploads that were neither completed nor aborted.
    pub uploads: Vec<ListedUpload>,
    /// Incomplete uploads that are reported but never aborted, because they have parts and the manifest
    /// references their key.
    ///
    /// A store that crashed while completing an upload may still list it. Its parts then hold the data of the
    /// finished object, and aborting the upload could delete that data.
    pub skipped: Vec<ListedUpload>,
}

impl Orphans {
    /// Removes what lies outside the migration directories in `own`, and returns the directories of that.
    pub fn retain_directories(&mut self, own: &BTreeSet<String>) -> BTreeSet<String> {
        let mut others = BTreeSet::new();
        let mut is_own = |key: &str| {
            let directory = migration_prefix(key).unwrap_or_default();
            let is_own = own.contains(directory);
            if !is_own {
                others.insert(directory.to_owned());
            }
            is_own
        };
        self.objects.retain(|object| is_own(&object.key));
        self.uploads.retain(|upload| is_own(&upload.key));
        others
    }
}

impl Target {
    /// Finds unreferenced objects and incomplete multipart uploads in migration directories.
    ///
    /// If there is no manifest, every object is unreferenced. A running cloud migration has no manifest yet,
    /// so the caller must list its directory (such as `m7-a1-54058a51`) in `active` to protect it. Keys
    /// outside migration directories, and keys that are neither a dump file nor a plan, are never reported.
    ///
    /// # Errors
    /// Fails as [`Self::get_manifest`] does if a manifest exists but cannot be read, and with a [request
    /// error](ObjstoreError#request-errors) if a listing fails.
    pub async fn find_orphans(&self, active: &BTreeSet<String>) -> Result<Orphans, ObjstoreError> {
        let referenced = self.referenced_keys().await?;
        let is_collectable = |key: &str| {
            let is_ours = key.ends_with(".kvd") || key.split_once('/').is_some_and(|it| it.1 == "plan.json");
            is_ours && migration_prefix(key).is_some_and(|prefix| !active.contains(prefix))
        };
        // Every migration directory starts with this letter, and the points of a continuous backup do not.
        let mut objects = self.list_objects("m").await?;
        objects.retain(|object| is_collectable(&object.key) && !referenced.contains(&object.key));
        let mut found = self.list_uploads("m").await?;
        found.retain(|upload| is_collectable(&upload.key));
        let mut uploads = Vec::new();
        let mut skipped = Vec::new();
        for upload in found {
            if referenced.contains(&upload.key) && !self.is_upload_empty(&upload).await? {
                skipped.push(upload);
            } else {
                uploads.push(upload);
            }
        }
        Ok(Orphans { objects, uploads, skipped })
    }

    /// Returns the keys of the dump files and plans that the manifest references.
    async fn referenced_keys(&self) -> Result<BTreeSet<String>, ObjstoreError> {
        if !self.has_manifest().await? {
            return Ok(BTreeSet::new());
        }
        // Fail if the manifest is unreadable: any object might belong to the dump.
        let manifest = self.get_manifest().await?;
        let prefixes: BTreeSet<_> =
            manifest.files.iter().filter_map(|file| migration_prefix(&file.key)).collect();
        let plans = prefixes.iter().map(|prefix| format!("{prefix}/plan.json"));
        let plans: Vec<String> = plans.collect();
        Ok(manifest.files.iter().map(|file| file.key.clone()).chain(plans).collect())
    }

    /// Aborts `orphans.uploads` and deletes `orphans.objects`. The manifest is never deleted.
    ///
    /// # Errors
    /// Stops at the first [request error](ObjstoreError#request-errors). Calling it again is safe.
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

/// Returns the migration directory, `m<id>-a<attempt>-<cluster>`, that contains `key`, if there is one.
fn migration_prefix(key: &str) -> Option<&str> {
    let (prefix, _) = key.split_once('/')?;
    let (id, attempt) = prefix.strip_prefix('m')?.split_once("-a")?;
    // The `-<cluster>` suffix is optional.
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
