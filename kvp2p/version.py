"""The version of this release. Every layer may import this module, because it imports nothing."""

__version__ = "0.1.0"
