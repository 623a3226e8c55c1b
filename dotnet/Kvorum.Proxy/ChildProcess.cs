using System;
using System.Collections.Generic;
using System.ComponentModel;
using System.Diagnostics;
using System.IO;
using System.Linq;
using System.Net.Sockets;
using System.Text;
using System.Threading;

namespace Kvorum
{
    /// <summary>One run of <c>kvorum-proxy --child</c>. It stops when its standard input closes.</summary>
    internal sealed class ChildProcess : IDisposable
    {
        private const int StartTimeoutMs = 30000;
        // How long the last log lines of a child that has exited may take.
        private const int LogTimeoutMs = 1000;

        private readonly Process process;
        private readonly Thread logReader;
        private volatile string lastLogLine;

        private ChildProcess(Process process)
        {
            this.process = process;
            // The thread pool may be starved, and a full pipe would stop the proxy.
            StreamReader log = process.StandardError;
            logReader = new Thread(() => ForwardLog(log)) { IsBackground = true, Name = "Kvorum log" };
            logReader.Start();
        }

        /// <summary>Returns when the child accepts the clients of <paramref name="listener"/>.</summary>
        internal static ChildProcess Start(Settings settings, Socket listener)
        {
            ChildProcess child = new ChildProcess(Launch(settings, listener));
            using (new Timer(state => child.Kill(), null, StartTimeoutMs, Timeout.Infinite))
            {
                if (child.process.StandardOutput.ReadLine() != null)
                {
                    return child;
                }
            }
            using (child)
            {
                int exitCode = child.WaitForExit();
                throw new KvorumProxyException(child.lastLogLine ?? $"it has ended with code {exitCode}, without a message");
            }
        }

        internal int WaitForExit()
        {
            process.WaitForExit();
            logReader.Join(LogTimeoutMs);
            return process.ExitCode;
        }

        internal void CloseInput()
        {
            try
            {
                process.StandardInput.BaseStream.Dispose();
            }
            catch (IOException)
            {
                // The child has exited before its first line could be flushed.
            }
        }

        public void Dispose()
        {
            CloseInput();
            process.StandardOutput.Dispose();
            process.Dispose();
        }

        private static Process Launch(Settings settings, Socket listener)
        {
            ProcessStartInfo start = new ProcessStartInfo
            {
                Arguments = "--child --shared-listener",
                // Relative paths in the settings begin here.
                WorkingDirectory = AppDomain.CurrentDomain.BaseDirectory,
                UseShellExecute = false,
                CreateNoWindow = true,
                RedirectStandardInput = true,
                RedirectStandardOutput = true,
                RedirectStandardError = true,
                StandardErrorEncoding = Encoding.UTF8,
            };
            foreach (KeyValuePair<string, string> setting in settings.OfProxy)
            {
                start.EnvironmentVariables[setting.Key] = setting.Value;
            }
            // App Service repeats each setting under a name with a prefix.
            foreach (string name in start.EnvironmentVariables.Keys.Cast<string>().ToArray())
            {
                if (name.IndexOf("KVORUM_CLIENT_", StringComparison.OrdinalIgnoreCase) >= 0)
                {
                    start.EnvironmentVariables.Remove(name);
                }
            }
            try
            {
                using (Executable executable = new Executable(settings.Executable))
                using (SharedSocket shared = new SharedSocket(listener))
                {
                    start.FileName = executable.Path;
                    Process process = Process.Start(start);
                    Hand(shared, process);
                    return process;
                }
            }
            catch (Exception error) when (error is Win32Exception || error is IOException || error is UnauthorizedAccessException)
            {
                throw new KvorumProxyException(error.Message, error);
            }
        }

        private static void Hand(SharedSocket listener, Process process)
        {
            Stream input = process.StandardInput.BaseStream;
            try
            {
                byte[] line = Encoding.ASCII.GetBytes(listener.DescribeFor(process) + "\n");
                input.Write(line, 0, line.Length);
                input.Flush();
            }
            catch (IOException)
            {
                // It has already exited, and its log says why.
            }
            catch (Win32Exception)
            {
                input.Dispose();
                throw;
            }
        }

        private void ForwardLog(StreamReader log)
        {
            using (log)
            {
                for (string line = log.ReadLine(); line != null; line = log.ReadLine())
                {
                    lastLogLine = line;
                    KvorumProxy.Report(line);
                }
            }
        }

        private void Kill()
        {
            try
            {
                lastLogLine = $"it was not ready after {StartTimeoutMs} ms";
                process.Kill();
            }
            catch (Exception error) when (error is InvalidOperationException || error is Win32Exception)
            {
                // It has just exited.
            }
        }
    }
}
