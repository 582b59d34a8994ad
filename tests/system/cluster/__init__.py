"""Tests with real clusters. This folder is a package, so that pytest stops the shared cluster, a
fixture of package scope, after the last test of the folder.
"""
