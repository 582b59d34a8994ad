"""Bad input for real nodes. This folder is a package, so that pytest stops the cluster, a fixture
of package scope, after the last test of the folder.
"""
