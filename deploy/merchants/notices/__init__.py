"""Broadcasts (同報) changes of the service windows to merchants by mail, fax and webhook."""
