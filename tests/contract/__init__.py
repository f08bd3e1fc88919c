"""What a user can observe through the documented API, checked for every kind of access.

These tests must survive a rewrite of the request paths. They import only public names, use no private attributes and
no patches, and match only the user's own values in messages. This is a package so that its clusters stop with it.
"""
