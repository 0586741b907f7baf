"""The programs that run as root on a host. They import only the standard library."""
