"""Backups: taking, storing, verifying and restoring them.

`checkpoint` links the files of a running node. `directories` and `cluster_backup` copy checkpoints into a backup and restore data
directories from it. `repository` stores incremental backups. `operations` has the entry points that the commands call.
"""
