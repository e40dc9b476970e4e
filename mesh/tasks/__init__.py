"""Remote execution of users' functions near their data.

`client` schedules the tasks and `worker` runs them in a sandboxed process. The site's side is `mesh.tasks.daemon`.
"""
