"""`scripts/chaos`: breaks a cluster of real processes while clients use it.

Then it judges what the clients saw.
"""
