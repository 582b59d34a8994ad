"""`scripts/release`: builds the files of a release, and tries them. It publishes nothing."""
