"""Terraform with the manual's backend, behind the load balancer. A provisioner does the work."""

from __future__ import annotations

from harness.host import Host
from harness.row import Access, Freed, OnResume, Quote, Rival, Row, WithoutTrials
from harness.sources import block, shorten_ttl

BACKEND = "docs/protocols/terraform.md#Terraform and OpenTofu"
WITH_HOLDER = "docs/reference/named-holders.md#Release a Terraform state lock with its run"

RESOURCE = """
resource "terraform_data" "work" {
  triggers_replace = timestamp()
  provisioner "local-exec" {
    command = "exec work"
  }
}
"""


def configure(host: Host, backend: str) -> None:
    host.write("main.tf", backend + RESOURCE)
    host.variables |= {
        # Disables the online check for a new version.
        "CHECKPOINT_DISABLE": "1",
        "TF_CLI_ARGS": "-no-color",
        "TF_HTTP_USERNAME": "ci",
        "TF_HTTP_PASSWORD": str(host.lab.access_token),
        # Terraform's real work is done by its providers, which it stops itself.
        "WORK_IN_PROCESS": "1",
    }


async def backend(host: Host) -> list[str]:
    configure(host, host.localize(block(BACKEND)))
    return ["bash", "-c", "terraform init && exec terraform apply -auto-approve"]


async def with_holder(host: Host) -> list[str]:
    configure(host, 'terraform {\n  backend "http" {}\n}\n')
    host.variables |= {"NODE": host.lab.url, "RUN_ID": str(host.number)}
    return ["bash", "-c", shorten_ttl(block(WITH_HOLDER))]


ROWS = [
    Row(
        name="terraform",
        sources=(BACKEND,),
        command=backend,
        needs=("terraform",),
        access=Access.TOKEN,
        rights=("acquire:terraform/", "acquire:terraform-state/"),
        uses_balancer=True,
        lock="terraform/prod/network",
        # The lock has no TTL. This is the length of the pause.
        ttl_s=30,
        rival=Rival.EXITS,
        on_resume=OnResume.STILL_HOLDS,
        after_sigkill=Freed.BY_OPERATOR,
    ),
    Row(
        name="terraform-holder",
        sources=(WITH_HOLDER,),
        command=with_holder,
        needs=("terraform",),
        access=Access.TOKEN,
        uses_balancer=True,
        lock="apply/network",
        ttl_s=30,
        pause_warning=Quote("docs/reference/named-holders.md", "Terraform may still be working"),
        sigterm_to_group=True,
    ),
]

WITHOUT_TRIALS = [
    WithoutTrials("docs/protocols/terraform.md#With a JWT", "needs an issuer; tests/deploy/jwt runs it with Terraform"),
]
