"""Tests of the clients, and of the commands built on them. This folder is a package, so that pytest
stops the shared cluster after the last test of the folder.
"""
