"""Observers look at nodes and stores during a run, and add records and alarms to its history."""
